/**
 * Effects that happen once, recorded in the application's PostgreSQL database.
 *
 * Importing this module anywhere in a program adds {@link Steps} to the types of claims and middleware handles, and
 * {@link Fence} to those of locks, lock groups and leaders. The methods always exist at run time. Their types are
 * opt-in, so that existing mocks of those interfaces still compile.
 *
 * @packageDocumentation
 */
import type { Fence, Steps } from "./effects/types.js";
import { invalid } from "./util/invalid-argument.js";

export { Resumable, type ResumableOptions, type ResumeCounts, type ResumeOptions } from "./effects/resumable.js";
export { Resumer, type ResumerOptions } from "./effects/resumer.js";
export * from "./effects/types.js";

declare module "./types.js" {
  interface Claim extends Steps {}
  interface HeldLock extends Fence {}
  interface HeldLockGroup extends Fence {}
}

/**
 * Returns a middleware's handle. Prefer it to `handle?.once(…)`, which would silently skip the work.
 *
 * @throws ClaimlockError of kind `INVALID` if the request has no claim.
 */
export function requireClaim<H extends Steps>(handle: H | undefined): H {
  if (handle === undefined) {
    throw invalid("claim", "the request has none: protect this route, without failOpen or required: false");
  }
  return handle;
}
