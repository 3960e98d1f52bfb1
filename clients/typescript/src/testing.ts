/**
 * Test helpers: a real server with an embedded store, a fault-injection proxy, and deterministic tokens.
 *
 * @packageDocumentation
 */
export { TestProxy } from "./testing/proxy.js";
export {
  type ServiceOptions,
  startClaimlock,
  type TestServer,
  type TestServerOptions,
  type TestService,
} from "./testing/server.js";
export { fixedTokens, type TokenSource } from "./testing/tokens.js";
