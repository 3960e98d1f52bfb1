/**
 * Client of Claimlock: *has this request been done already?* and *may I work on this alone?*
 *
 * @packageDocumentation
 */
export { Claimlock, claimlock } from "./client.js";
export * from "./errors.js";
/** The messages of the wire contract `claimlock.v1`, generated. */
export * as proto from "./gen/claimlock/v1/coordination_pb.js";
export type { Settings } from "./settings.js";
export * from "./types.js";
