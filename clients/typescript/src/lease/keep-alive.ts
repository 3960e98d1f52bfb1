import { create, type MessageInitShape } from "@bufbuild/protobuf";
import type { Duration } from "@bufbuild/protobuf/wkt";
import { ClaimlockError, LeaseLost } from "../errors.js";
import {
  type KeepAliveRequest,
  KeepAliveRequestSchema,
  type KeepAliveResponse,
  type LeaseRefSchema,
} from "../gen/claimlock/v1/coordination_pb.js";
import { CREDENTIAL_INVALID, fromCallError, toLeaseLost, unknownOutcome } from "../transport/failure.js";
import { Backoff, MAX_BACKOFF, type RpcClient } from "../transport/rpc-client.js";
import { detached } from "../transport/trace.js";
import { DeadlineTimer, fromWire, now, withTimeout } from "../util/time.js";
import { KeepAliveStream, type StreamEnd, type StreamState } from "./keep-alive-stream.js";
import { LeaseRenewer, type LeaseTerms, type Renewal } from "./renewer.js";

/** A stream without leases is closed after this long. */
const IDLE_TIMEOUT = 30_000;
/** The maximum delay before reopening a stream that was rejected, as by a proxy, or that never responded. */
const MAX_REOPEN_DELAY = 60_000;
/** Client and server ping independently, so they may detect a broken connection this far apart. */
const DETECTION_SKEW = 3000;
/** A lease that has not moved to a new stream by then is unlikely to. */
const REATTACH_TIMEOUT = 2000;

/** The lease's own timer keeps the process alive. */
const UNREF = { keepsAlive: false };

/** Converted to a message only if the lease is ever renewed. */
type LeaseRef = MessageInitShape<typeof LeaseRefSchema>;

/** The parameters for renewing a lease on the stream. */
export interface StreamLease {
  /** Used in messages, such as `the lock "nightly"`. */
  readonly label: string;
  readonly reference: LeaseRef;
  /** The duration requested by each renewal. */
  readonly lease: Duration | undefined;
  /** Set if the lease ends with the stream. `delay` is the lock delay that follows. */
  readonly endOnClose: { readonly delay: number } | undefined;
}

/** A lease registered for automatic renewal. */
export class ManagedLease {
  readonly lease: StreamLease;
  /** Identifies the key or resource, and the token. */
  readonly name: string;
  readonly renewer: LeaseRenewer;
  /** The stream on which it was last sent. */
  streamId: number | undefined;
  /** Set for an `endOnClose` lease from when its stream breaks until another stream renews it. */
  isDisconnected = false;
  isDetached = false;
  /** The work that the client runs under this lease. */
  work: Promise<unknown> | undefined;
  /** Releases a lock whose work has stopped for `close()`. */
  release: (() => Promise<unknown>) | undefined;

  constructor(keepAlive: KeepAlive, lease: StreamLease, terms: LeaseTerms, unary: UnaryRenew) {
    this.lease = lease;
    this.name = nameOf(lease.reference);
    keepAlive.add(this);
    this.renewer = new LeaseRenewer(terms, (limit, stopped) => keepAlive.renew(this, limit, unary, stopped));
  }
}

/** Renews a lease with a unary RPC, with `limit` as the deadline. */
export type UnaryRenew = (limit: number, stopped: AbortSignal) => Promise<Renewal>;

/** Renews all of a client's leases over one stream. Falls back to unary RPCs if the stream is down or unresponsive. */
export class KeepAlive {
  readonly #rpc: RpcClient;
  readonly #leases = new Set<ManagedLease>();
  /** Leases that only {@link stopWork} may detach. */
  readonly #stopping = new Set<ManagedLease>();
  /** Several handles share a name if a token was reused. */
  readonly #byName = new Map<string, Set<ManagedLease>>();
  #stream: KeepAliveStream | undefined;
  /** Incremented for each new stream. */
  #streamId = 0;
  /** Streams opened since the last response. */
  #streamsWithoutResponse = 0;
  #backoff = new Backoff();
  #lastRequestId = 0n;
  readonly #reopenTimer: DeadlineTimer;
  #isBackingOff = false;
  readonly #idle: DeadlineTimer;

  constructor(rpc: RpcClient) {
    this.#rpc = rpc;
    this.#reopenTimer = new DeadlineTimer({ keepsAlive: false }, () => {
      this.#isBackingOff = false;
      if (this.#leases.size > 0) {
        detached(() => this.#open());
      }
    });
    this.#idle = new DeadlineTimer({ keepsAlive: false }, () => this.#stream?.end({ by: "idle" }));
  }

  /**
   * Renews a lease before `limit`. The stream gets at most half of the time, leaving the rest for the unary fallback.
   */
  async renew(
    managed: ManagedLease,
    limit: number,
    unary: UnaryRenew,
    stopped: AbortSignal,
  ): Promise<Renewal | ClaimlockError> {
    const backoff = new Backoff();
    for (;;) {
      const streamTimeout = Math.min((limit - now()) / 2, this.#rpc.settings.callTimeout);
      const pending = this.#renewOnStream(managed).then((response) => ({ response }));
      const stream = this.#stream;
      const inTime = await withTimeout(streamTimeout, pending, UNREF);
      if (inTime === undefined) {
        stream?.retireSession();
      }
      const response = inTime?.response;
      if (response instanceof ClaimlockError && response.kind === "UNAVAILABLE") {
        const pause = backoff.next(response.retryAfter, limit - now(), MAX_BACKOFF);
        if (pause === undefined || stopped.aborted) {
          return response;
        }
        await withTimeout(pause, new Promise(() => {}), UNREF);
      } else if (response !== undefined) {
        return response;
      } else if (managed.isDisconnected || stopped.aborted) {
        // A unary renewal would not stop the server from ending the lease along with the broken stream.
        return new ClaimlockError("UNAVAILABLE", "the keep-alive stream is down");
      } else {
        const fallback = unary(limit, stopped).catch((error: unknown) => error as ClaimlockError);
        // A busy server responds to the earlier request first.
        const late = pending.then(({ response }) => (response && "leaseLeft" in response ? response : fallback));
        return await Promise.race([fallback, late]);
      }
    }
  }

  /** Registers a lease. Its first renewal attaches it to the stream. */
  add(managed: ManagedLease): void {
    this.#leases.add(managed);
    const same = this.#byName.get(managed.name) ?? new Set();
    this.#byName.set(managed.name, same.add(managed));
    this.#updateIdleTimer();
  }

  /** Unregisters a lease. If the server must be notified, returns a promise of its acknowledgement. */
  detach(managed: ManagedLease): Promise<unknown> | undefined {
    if (this.#stopping.has(managed)) {
      return undefined;
    }
    this.#remove(managed);
    const isLast = !this.#byName.has(managed.name);
    const isAttached = isLast && managed.streamId === this.#streamId;
    return isAttached ? this.#stream?.send(this.#message(managed.lease, { detach: true })) : undefined;
  }

  /** Signals the work under `endOnClose` leases. If it keeps running, detaches its lease, which then outlives the stream. */
  async stopWork(timeout: number): Promise<void> {
    const wait = (promise: unknown) => withTimeout(timeout / 2, Promise.allSettled([promise]), { keepsAlive: true });
    const stop = async (managed: ManagedLease) => {
      this.#stopping.add(managed);
      managed.renewer.giveUp(lostAtClose(managed.lease.label));
      if ((await wait(managed.work)) === undefined) {
        this.#stopping.delete(managed);
        await wait(this.detach(managed));
      } else {
        // Nothing is running, so the next holder need not wait for the lock delay.
        await wait(managed.release?.());
      }
    };
    await Promise.all([...this.#leases].filter(({ lease, work }) => lease.endOnClose && work).map(stop));
  }

  /** Closes the stream and reports all leases as lost. */
  close(): void {
    for (const managed of [...this.#leases]) {
      this.#remove(managed);
      managed.renewer.giveUp(lostAtClose(managed.lease.label));
    }
    this.#stream?.end({ by: "idle" });
    this.#reopenTimer.clear();
    this.#idle.clear();
  }

  async #renewOnStream(managed: ManagedLease): Promise<Renewal | ClaimlockError | undefined> {
    if (managed.isDetached) {
      return undefined;
    }
    if (this.#stream === undefined && !this.#isBackingOff) {
      this.#open();
    }
    const stream = this.#stream;
    // An `endOnClose` lease that outlived its last stream must not be lost with a new one that fails to open.
    const isMoving =
      managed.lease.endOnClose !== undefined && managed.streamId !== undefined && !managed.isDisconnected;
    // Some servers accept a stream only after its first message. Do not wait for that if the last stream got no
    // response.
    if (stream === undefined || (stream.state === "opening" && (isMoving || this.#streamsWithoutResponse > 1))) {
      return undefined;
    }
    managed.streamId = this.#streamId;
    const response = await stream.send(this.#message(managed.lease, { detach: false }));
    return response && this.#parseRenewal(response, managed);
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
    this.#streamId += 1;
    this.#streamsWithoutResponse += 1;
    const stream: KeepAliveStream = new KeepAliveStream(this.#rpc, {
      onOpen: () => this.#reattach(this.#streamId),
      onMessage: (message) => this.#onMessage(message),
      onEnd: (end) => this.#onEnd(end, stream.state),
    });
    this.#stream = stream;
    this.#updateIdleTimer();
  }

  /** Renews the leases that are not yet attached to this stream. */
  #reattach(id: number): void {
    for (const { streamId, renewer } of [...this.#leases]) {
      if (streamId !== id) {
        renewer.renewNow();
      }
    }
  }

  #onMessage({ leaseRef, outcome }: KeepAliveResponse): void {
    this.#backoff = new Backoff();
    this.#streamsWithoutResponse = 0;
    if (outcome.case === "lost" && leaseRef !== undefined) {
      for (const managed of [...(this.#byName.get(nameOf(leaseRef)) ?? [])]) {
        this.#remove(managed);
        managed.renewer.lose(toLeaseLost(outcome.value, managed.lease.label));
      }
    }
  }

  #parseRenewal({ outcome }: KeepAliveResponse, managed: ManagedLease): Renewal | ClaimlockError {
    switch (outcome.case) {
      case "renewed":
        managed.isDisconnected = false;
        return { leaseLeft: fromWire(outcome.value.leaseLeft) };
      case "lost":
        return toLeaseLost(outcome.value, managed.lease.label);
      case "unavailable":
        return new ClaimlockError("UNAVAILABLE", "store unavailable", {
          retryAfter: fromWire(outcome.value.retryAfter),
        });
      case "error":
        return fromCallError(outcome.value);
      default:
        return unknownOutcome("KeepAlive");
    }
  }

  #onEnd(end: StreamEnd, state: StreamState): void {
    const id = this.#streamId;
    this.#stream = undefined;
    this.#idle.clear();
    const pause = this.#reopenDelay(end, state);
    this.#isBackingOff = pause > 0;
    if (this.#isBackingOff) {
      this.#reopenTimer.set(now() + pause);
    }
    if (mayEndLeases(end, state)) {
      this.#markDisconnected(id);
    }
  }

  /** Shortens the `endOnClose` leases of a broken stream. */
  #markDisconnected(id: number): void {
    for (const managed of [...this.#leases]) {
      if (managed.lease.endOnClose !== undefined && managed.streamId === id) {
        managed.isDisconnected = true;
        // The lease is safe only while the lock delay excludes other holders. The rest of the delay is for stopping the
        // work.
        const safeFor = Math.max(0, managed.lease.endOnClose.delay - DETECTION_SKEW);
        managed.renewer.markDisconnected(Math.min(safeFor, REATTACH_TIMEOUT));
      }
    }
  }

  #reopenDelay(end: StreamEnd, state: StreamState): number {
    if (end.by === "idle") {
      return 0;
    }
    // The credential file may have been rotated by the next attempt.
    const retrySoon = isCredentialError(end);
    const isUnusable = end.by === "timeout" || (end.by === "failed" && end.failure.kind !== "UNAVAILABLE");
    if (isUnusable && !retrySoon && state !== "active") {
      this.#streamsWithoutResponse = 0;
      return MAX_REOPEN_DELAY * (0.5 + Math.random() / 2);
    }
    const longest = state === "opened" && !retrySoon && end.by !== "draining" ? MAX_REOPEN_DELAY : MAX_BACKOFF;
    return this.#backoff.next(undefined, Infinity, longest) ?? 0;
  }

  #remove(managed: ManagedLease): void {
    managed.isDetached = true;
    this.#leases.delete(managed);
    const same = this.#byName.get(managed.name);
    same?.delete(managed);
    if (same?.size === 0) {
      this.#byName.delete(managed.name);
    }
    this.#updateIdleTimer();
  }

  #updateIdleTimer(): void {
    if (this.#leases.size > 0 || this.#stream === undefined) {
      this.#idle.clear();
    } else {
      this.#idle.set(now() + IDLE_TIMEOUT);
    }
  }
}

export function lostAtClose(label: string): LeaseLost {
  return new LeaseLost("NOT_RENEWED", `${label} is no longer renewed: the client was closed`);
}

/** Whether the server may have ended the stream's `endOnClose` leases. */
export function mayEndLeases(end: StreamEnd, state: StreamState): boolean {
  // UNAVAILABLE is a refusal only if nothing was sent: the server may have accepted the stream before it broke.
  const wasRefused =
    end.by === "failed" && state === "opening" && (end.failure.kind !== "UNAVAILABLE" || end.failure.nothingHappened);
  // Leases outlive an invalidated credential, and can be renewed with a new one.
  return end.by !== "draining" && !wasRefused && !isCredentialError(end);
}

function isCredentialError(end: StreamEnd): boolean {
  return end.by === "failed" && end.failure.reason === CREDENTIAL_INVALID;
}

/** Omits the tenant, which the server fills in and the client may not know. */
function nameOf({ kind }: LeaseRef): string {
  switch (kind?.case) {
    case "lock":
      return JSON.stringify([kind.value.resource, kind.value.lockToken]);
    case "claim":
      return JSON.stringify([kind.value.scope, kind.value.key, kind.value.claimToken]);
    default:
      return "";
  }
}
