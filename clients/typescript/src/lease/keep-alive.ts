import { create } from "@bufbuild/protobuf";
import type { Duration } from "@bufbuild/protobuf/wkt";
import { ClaimlockError, LeaseLost } from "../errors.js";
import {
  type KeepAliveRequest,
  KeepAliveRequestSchema,
  type KeepAliveResponse,
  type LeaseRef,
} from "../gen/claimlock/v1/coordination_pb.js";
import { CREDENTIAL_INVALID, failureOfAnswer, lossOf, unknownOutcome } from "../transport/failure.js";
import { type Caller, LONGEST_PAUSE, Pauses } from "../transport/rpc-client.js";
import { Alarm, fromWire, now, within } from "../util/time.js";
import { type End, type State, Stream } from "./keep-alive-stream.js";
import { KeptAlive, type Renewal, type Terms } from "./renewer.js";

/** A stream that has had no lease for so long is closed. */
const CLOSED_AFTER = 30_000;
/**
 * Where a stream cannot be had, as from a service that is older than this client, it is asked for again after this. So long, too,
 * is the longest pause after streams that were opened and on which nothing was heard.
 */
const ASKED_FOR_AGAIN_AFTER = 60_000;
/** A service and its client may find out seconds apart that the path between them is gone, as each does by pings. */
const FOUND_OUT_APART = 3000;
/** A lease that could not be moved to another stream in that time hardly will be. */
const MOVED_WITHIN = 2000;

/** The lease itself keeps the process alive meanwhile. */
const UNWAITED = { keepsAlive: false };

/** A lease as the stream has it. */
export interface StreamLease {
  /** For people to read, such as `the lock "nightly"`. */
  readonly what: string;
  readonly reference: LeaseRef;
  /** The new lease of each renewal. */
  readonly lease: Duration | undefined;
  /** For a lease that is to end with the stream: for how long nobody else gets what it stands for after that. */
  readonly endOnClose: { readonly delay: number } | undefined;
}

/** A lease that is renewed over the stream, or by calls where that is down. */
export class Member {
  readonly lease: StreamLease;
  /** By what it is of and by its token. */
  readonly name: string;
  readonly kept: KeptAlive;
  /** The number of the stream that it was sent on last. */
  on: number | undefined;
  /** Its stream broke, it was to end with that, and no stream has renewed it since. */
  isSevered = false;
  /** It is not to be renewed any more. */
  isGivenUp = false;

  constructor(keepAlive: KeepAlive, lease: StreamLease, terms: Terms, byCall: RenewByCall) {
    this.lease = lease;
    this.name = nameOf(lease.reference);
    keepAlive.add(this);
    this.kept = new KeptAlive(terms, (limit, stopped) => keepAlive.renew(this, limit, byCall, stopped));
  }
}

/** Renews by a call whose answer is of use until the limit. */
export type RenewByCall = (limit: number, stopped: AbortSignal) => Promise<Renewal>;

/** The one stream over which a client renews all its leases. Where it is down or silent, a renewal is a call of its own. */
export class KeepAlive {
  readonly #caller: Caller;
  /** All that is kept alive. */
  readonly #members = new Set<Member>();
  /** Of one name there may be several, where a token was asked for twice. */
  readonly #byName = new Map<string, Set<Member>>();
  #stream: Stream | undefined;
  /** How many streams there have been. */
  #number = 0;
  /** How many of them since one on which something was heard. */
  #unheard = 0;
  #pauses = new Pauses();
  #lastRequestId = 0n;
  /** While there is no stream, until it is asked for again. */
  readonly #reopening: Alarm;
  #isAway = false;
  readonly #idle: Alarm;

  constructor(caller: Caller) {
    this.#caller = caller;
    this.#reopening = new Alarm({ keepsAlive: false }, () => {
      this.#isAway = false;
      if (this.#members.size > 0) {
        this.#open();
      }
    });
    this.#idle = new Alarm({ keepsAlive: false }, () => this.#stream?.end({ by: "idle" }));
  }

  /**
   * Renews a lease, over the stream or `byCall`; the answer is of use until `limit`. Where the stream says nothing, half of that
   * time is left to the call.
   */
  async renew(
    member: Member,
    limit: number,
    byCall: RenewByCall,
    stopped: AbortSignal,
  ): Promise<Renewal | ClaimlockError> {
    const pauses = new Pauses();
    for (;;) {
      const patience = Math.min((limit - now()) / 2, this.#caller.settings.callTimeout);
      const answer = await within(patience, this.#ask(member), UNWAITED);
      if (answer instanceof ClaimlockError && answer.kind === "UNAVAILABLE") {
        const pause = pauses.next(answer.retryAfter, limit - now(), LONGEST_PAUSE);
        if (pause === undefined || stopped.aborted) {
          return answer;
        }
        await within(pause, new Promise(() => {}), UNWAITED);
      } else if (answer !== undefined) {
        return answer;
      } else if (member.isSevered || stopped.aborted) {
        // A call would not keep the service from ending the lease with the stream that broke.
        return new ClaimlockError("UNAVAILABLE", "the stream that keeps leases alive is down");
      } else {
        return await byCall(limit, stopped).catch((error: unknown) => error as ClaimlockError);
      }
    }
  }

  /** Takes note of a lease, which is put on the stream by its first renewal. */
  add(member: Member): void {
    this.#members.add(member);
    const same = this.#byName.get(member.name) ?? new Set();
    this.#byName.set(member.name, same.add(member));
    this.#watchForIdleness();
  }

  /** Takes a lease off the stream, on which it is renewed no more. Resolved when the service need not be told any more. */
  async giveUp(member: Member): Promise<void> {
    this.#remove(member);
    const isLast = !this.#byName.has(member.name);
    if (isLast && this.#stream !== undefined && member.on === this.#number) {
      await this.#stream.ask(this.#message(member.lease, { detach: true }));
    }
  }

  /** Ends the stream. What is kept alive is told as lost. */
  close(): void {
    for (const member of [...this.#members]) {
      this.#remove(member);
      const { what } = member.lease;
      member.kept.lose(new LeaseLost("NOT_RENEWED", `${what} is not kept alive any more: its client was closed`));
    }
    this.#stream?.end({ by: "idle" });
    this.#reopening.clear();
    this.#idle.clear();
  }

  async #ask(member: Member): Promise<Renewal | ClaimlockError | undefined> {
    if (member.isGivenUp) {
      return undefined;
    }
    if (this.#stream === undefined && !this.#isAway) {
      this.#open();
    }
    const stream = this.#stream;
    // Some services take a stream when something is sent on it. Where none was taken, nobody waits for it.
    if (stream === undefined || (stream.state === "opening" && this.#unheard > 1)) {
      return undefined;
    }
    member.on = this.#number;
    const answer = await stream.ask(this.#message(member.lease, { detach: false }));
    return answer === undefined ? undefined : this.#renewalIn(answer, member);
  }

  #message(lease: StreamLease, { detach }: { detach: boolean }): KeepAliveRequest {
    this.#lastRequestId += 1n;
    return create(KeepAliveRequestSchema, {
      requestId: this.#lastRequestId,
      leaseRef: lease.reference,
      lease: detach ? undefined : lease.lease,
      endOnClose: lease.endOnClose !== undefined && !detach,
      detach,
    });
  }

  #open(): void {
    this.#number += 1;
    this.#unheard += 1;
    const { transport, endpoint } = this.#caller;
    const stream: Stream = new Stream(transport, this.#caller.headers(), endpoint, {
      opened: () => this.#moveTo(this.#number),
      heard: (message) => this.#hear(message),
      ended: (end) => this.#ended(end, stream.state),
    });
    this.#stream = stream;
    this.#watchForIdleness();
  }

  /** Has those renewed that are not on this stream. */
  #moveTo(number: number): void {
    for (const { on, kept } of [...this.#members]) {
      if (on !== number) {
        kept.renewNow();
      }
    }
  }

  #hear({ leaseRef, outcome }: KeepAliveResponse): void {
    this.#pauses = new Pauses();
    this.#unheard = 0;
    if (outcome.case === "lost" && leaseRef !== undefined) {
      for (const member of [...(this.#byName.get(nameOf(leaseRef)) ?? [])]) {
        this.#remove(member);
        member.kept.lose(lossOf(outcome.value, member.lease.what));
      }
    }
  }

  #renewalIn({ outcome }: KeepAliveResponse, member: Member): Renewal | ClaimlockError {
    switch (outcome.case) {
      case "renewed":
        member.isSevered = false;
        return { leaseLeft: fromWire(outcome.value.leaseLeft) };
      case "lost":
        return lossOf(outcome.value, member.lease.what);
      case "unavailable":
        return new ClaimlockError("UNAVAILABLE", "the store could not be asked", {
          retryAfter: fromWire(outcome.value.retryAfter),
        });
      case "error":
        return failureOfAnswer(outcome.value);
      default:
        return unknownOutcome("KeepAlive");
    }
  }

  #ended(end: End, state: State): void {
    const number = this.#number;
    this.#stream = undefined;
    this.#idle.clear();
    const pause = this.#pauseAfter(end, state);
    this.#isAway = pause > 0;
    if (this.#isAway) {
      this.#reopening.set(now() + pause);
    }
    if (mayEndLeases(end, state)) {
      this.#sever(number);
    }
  }

  /** Tells those that were to end with a stream that it broke. */
  #sever(number: number): void {
    for (const member of [...this.#members]) {
      if (member.lease.endOnClose !== undefined && member.on === number) {
        member.isSevered = true;
        // No longer than it is certain that nobody else has it. What is left of the delay is for ending the work.
        const isSafe = Math.max(0, member.lease.endOnClose.delay - FOUND_OUT_APART);
        member.kept.sever(Math.min(isSafe, MOVED_WITHIN));
      }
    }
  }

  /** How long to do without a stream. */
  #pauseAfter(end: End, state: State): number {
    if (end.by === "idle") {
      return 0;
    }
    // Where its credential is good no longer, the next one is opened with that which is in its file then.
    const isSoon = isOfCredential(end);
    const isOfNoUse = end.by === "silent" || (end.by === "failed" && end.failure.kind !== "UNAVAILABLE");
    if (isOfNoUse && !isSoon && state !== "heard") {
      this.#unheard = 0;
      return ASKED_FOR_AGAIN_AFTER * (0.5 + Math.random() / 2);
    }
    const longest = state === "opened" && !isSoon ? ASKED_FOR_AGAIN_AFTER : LONGEST_PAUSE;
    return this.#pauses.next(undefined, Infinity, longest) ?? 0;
  }

  #remove(member: Member): void {
    member.isGivenUp = true;
    this.#members.delete(member);
    const same = this.#byName.get(member.name);
    same?.delete(member);
    if (same?.size === 0) {
      this.#byName.delete(member.name);
    }
    this.#watchForIdleness();
  }

  #watchForIdleness(): void {
    if (this.#members.size > 0 || this.#stream === undefined) {
      this.#idle.clear();
    } else {
      this.#idle.set(now() + CLOSED_AFTER);
    }
  }
}

/** Whether leases that are to end with the stream may have done so. */
export function mayEndLeases(end: End, state: State): boolean {
  // It was refused. Where the connection broke nobody knows whether it was taken.
  const wasRefused = end.by === "failed" && state === "opening" && end.failure.kind !== "UNAVAILABLE";
  // With their credential they do not: they stand, for whoever has their tokens and another one.
  return end.by !== "draining" && !wasRefused && !isOfCredential(end);
}

/** Whether the credential that a stream was opened with is good no longer. */
function isOfCredential(end: End): boolean {
  return end.by === "failed" && end.failure.reason === CREDENTIAL_INVALID;
}

/** Without the tenant, which the service names and this client need not know. */
function nameOf({ kind }: LeaseRef): string {
  switch (kind.case) {
    case "lock":
      return JSON.stringify([kind.value.resource, kind.value.lockToken]);
    case "claim":
      return JSON.stringify([kind.value.scope, kind.value.key, kind.value.claimToken]);
    default:
      return "";
  }
}
