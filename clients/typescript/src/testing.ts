/**
 * Test helpers: a real server with an embedded store, a fault-injection proxy, deterministic tokens, and rehearsals of
 * resumable functions.
 *
 * @packageDocumentation
 */
export { TestProxy } from "./testing/proxy.js";
export { type Rehearsal, type RehearsalOptions, rehearse } from "./testing/rehearse.js";
export { startClaimlock, type TestServer, type TestServerOptions } from "./testing/server.js";
export { fixedTokens, type TokenSource } from "./testing/tokens.js";
