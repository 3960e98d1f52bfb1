/**
 * The Claimlock client: idempotency keys and distributed locks.
 *
 * @packageDocumentation
 */
export { Claimlock, claimlock } from "./client.js";
export * from "./errors.js";
/** The generated `claimlock.v1` protobuf messages. */
export * as proto from "./gen/claimlock/v1/coordination_pb.js";
export type { Settings } from "./settings.js";
export * from "./types.js";
