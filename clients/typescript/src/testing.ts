/**
 * Test kit: the real service on its embedded store, a network that fails, and tokens that are known beforehand.
 *
 * @packageDocumentation
 */
export { TestProxy } from "./testing/proxy.js";
export { type ServiceOptions, startClaimlock, type TestService } from "./testing/server.js";
export { fixedTokens, type TokenSource } from "./testing/tokens.js";
