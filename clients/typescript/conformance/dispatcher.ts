import { type DescMessage, fromJson, type JsonValue, type MessageShape, toJson } from "@bufbuild/protobuf";
import {
  type Attempt,
  type CallOptions,
  type Claim,
  type Claimlock,
  ClaimlockError,
  type FixedLock,
  type FixedLockGroup,
  type HeldLock,
  type HeldLockGroup,
  InFlight,
  type LeaderWork,
  LeaseLost,
  LockHeld,
  Mismatch,
  NoEffect,
  NotStored,
  proto,
  ResponseGone,
  StoredResponse,
  Uncertain,
} from "../src/index.js";
import {
  claimOf,
  effectOf,
  type Json,
  leaderToJson,
  lockOf,
  refused,
  responseOf,
  responseToJson,
} from "./translation.js";

export type { Json } from "./translation.js";

/** Thrown by work on a `fail` command. */
class WorkFailed extends Error {}

/** A named claim or lock, with callbacks that end its work. */
interface Held {
  readonly claim?: Claim;
  readonly lock?: HeldLock | HeldLockGroup;
  lingers?: boolean;
  readonly finish?: (response: StoredResponse) => void;
  readonly fail?: (error: Error) => void;
}

/** Runs the conformance suite's commands against a client. */
export class Dispatcher {
  readonly #client: Claimlock;
  readonly #emit: (line: Json) => void;
  readonly #held = new Map<string, Held>();
  readonly #running = new Map<unknown, { controller: AbortController; done: Promise<void> }>();

  constructor(client: Claimlock, emit: (line: Json) => void) {
    this.#client = client;
    this.#emit = emit;
  }

  /** Runs a command and emits its result. Commands run concurrently. */
  dispatch(command: Json): Promise<void> {
    const { id } = command;
    const controller = new AbortController();
    const done = this.#execute(command, controller.signal).then(
      (ok) => this.#emit({ id, ok }),
      (error: unknown) => this.#emit({ id, error: controller.signal.aborted ? { kind: "CANCELLED" } : errorOf(error) }),
    );
    this.#running.set(id, { controller, done });
    return done.finally(() => this.#running.delete(id));
  }

  /** Cancels all commands, and closes the client. */
  async close(limit: number): Promise<void> {
    const running = [...this.#running.values()];
    for (const { controller } of running) {
      controller.abort();
    }
    await Promise.race([
      Promise.all(running.map(({ done }) => done)),
      new Promise((resolve) => setTimeout(resolve, limit).unref()),
    ]);
    await this.#client.close({ timeout: limit });
  }

  async #execute(command: Json, signal: AbortSignal): Promise<Json> {
    const onError = (error: unknown) => this.#emit({ event: "error", of: nameOf(command), ...errorOf(error) });
    switch (command.do) {
      case "call":
        return this.#call(command, signal);
      case "begin":
        return this.#begin(command, signal);
      case "idempotent":
        return this.#idempotent(command, signal);
      case "replayValue":
        return { value: (await this.#client.idempotent(claimOf(command), () => "the work ran")).value };
      case "tryLock":
      case "lock":
        return this.#lock(command, signal);
      case "withLock":
        return this.#withLock(command, signal);
      case "lockAll":
        return unlessLost(() => this.#lockAll(command, signal));
      case "lead":
        return this.#lead(command, signal, onError);
      case "linger":
        this.#heldAs(command).lingers = true;
        return {};
      case "leader":
        return { leader: leaderToJson(await this.#client.leader(String(command.resource), { signal })) };
      case "observe":
        for await (const leader of this.#client.observe(String(command.resource), { signal, onError })) {
          this.#emit({ event: "leader", of: nameOf(command), leader: leaderToJson(leader) });
        }
        return {};
      case "complete":
        return this.#complete(command, signal);
      case "abandon":
        return this.#abandon(command, signal);
      case "checkpoint":
        return unlessLost(async () => {
          await this.#claim(command).saveCheckpoint(Buffer.from(String(command.data ?? ""), "base64"), { signal });
          return { outcome: "saved" };
        });
      case "downstreamKey":
        return { key: this.#claim(command).downstreamKey(String(command.name)) };
      case "release":
        return unlessLost(async () => {
          const { freeIn } = (await this.#lockOf(command).release({ signal })) ?? { freeIn: 0 };
          return { outcome: "released", freeInMs: Math.floor(freeIn) };
        });
      case "renew":
        return unlessLost(async () => {
          const lock = this.#lockOf(command) as FixedLock | FixedLockGroup;
          const left = await lock.renew(lockOf(command).lease, { signal });
          return { outcome: "renewed", leaseLeftMs: typeof left === "number" ? Math.floor(left) : undefined };
        });
      case "handOver":
        return unlessLost(async () => ({ ticket: (this.#lockOf(command) as FixedLock).handOver() }));
      case "adopt":
        return unlessLost(async () => {
          const { holder, lease, timeout } = lockOf(command);
          const options = { holder, lease, renew: command.renew === true, timeout, signal };
          const lock = await this.#client.adoptLock(String(command.ticket), options);
          return this.#acquired(command, lock);
        });
      case "finish":
        return this.#finish(command);
      case "fail":
        return this.#fail(command);
      case "lost":
        return this.#lost(command, signal);
      case "cancel": {
        const running = this.#running.get(command.call);
        if (running === undefined) {
          throw invalid("no such command is running");
        }
        running.controller.abort();
        return {};
      }
      default:
        throw Object.assign(new Error(`unknown command: ${command.do}`), { kind: "UNSUPPORTED" });
    }
  }

  #call({ method, request, timeoutMs }: Json, signal: AbortSignal): Promise<Json> {
    const client = this.#client;
    const options = { signal, timeout: timeoutMs as number | undefined };
    const called = <I extends DescMessage, O extends DescMessage>(
      input: I,
      output: O,
      call: (message: MessageShape<I>, options: CallOptions) => Promise<MessageShape<O>>,
    ) => asJson(output, call.call(client, fromJson(input, (request ?? {}) as JsonValue), options));
    switch (method) {
      case "Claim":
        return called(proto.ClaimRequestSchema, proto.ClaimResponseSchema, client.claim);
      case "RenewClaim":
        return called(proto.RenewClaimRequestSchema, proto.RenewClaimResponseSchema, client.renewClaim);
      case "Complete":
        return called(proto.CompleteRequestSchema, proto.CompleteResponseSchema, client.complete);
      case "Abandon":
        return called(proto.AbandonRequestSchema, proto.AbandonResponseSchema, client.abandon);
      case "AcquireLock":
        return called(proto.AcquireLockRequestSchema, proto.AcquireLockResponseSchema, client.acquireLock);
      case "RenewLock":
        return called(proto.RenewLockRequestSchema, proto.RenewLockResponseSchema, client.renewLock);
      case "ReleaseLock":
        return called(proto.ReleaseLockRequestSchema, proto.ReleaseLockResponseSchema, client.releaseLock);
      default:
        throw invalid(`unknown RPC: ${method}`);
    }
  }

  async #begin(command: Json, signal: AbortSignal): Promise<Json> {
    const attempt = await this.#client.begin({ ...claimOf(command), signal });
    if (attempt.outcome !== "claimed") {
      return refused(attempt);
    }
    const { claim } = attempt;
    this.#held.set(nameOf(command), { claim });
    return {
      outcome: "claimed",
      token: claim.token,
      fencingToken: String(claim.fencingToken),
      attempt: claim.attempt,
      takenOver: claim.takenOver,
      alreadyHeld: claim.alreadyHeld,
      checkpoint: Buffer.from(claim.checkpoint).toString("base64"),
    };
  }

  async #idempotent(command: Json, signal: AbortSignal): Promise<Json> {
    const work = (claim: Claim) => {
      const working = this.#work({ claim }, command);
      this.#emit({
        event: "working",
        of: nameOf(command),
        attempt: claim.attempt,
        takenOver: claim.takenOver,
        fencingToken: String(claim.fencingToken),
        checkpoint: Buffer.from(claim.checkpoint).toString("base64"),
      });
      return orInterrupted(working, claim.signal);
    };
    try {
      const { value, replayed } = await this.#client.idempotent({ ...claimOf(command), signal }, work);
      return { outcome: "done", replayed, response: responseToJson(value ?? new StoredResponse(0)) };
    } catch (error) {
      if (error instanceof LeaseLost && error.afterWork) {
        return { outcome: "lost_after_work", reason: error.reason };
      }
      const attempt = attemptOf(error);
      if (attempt === undefined) {
        throw error;
      }
      return attempt.outcome === "replay" ? { outcome: "done", replayed: true, response: null } : refused(attempt);
    }
  }

  async #lock(command: Json, signal: AbortSignal): Promise<Json> {
    const resource = String(command.resource);
    const options = { ...lockOf(command), signal };
    return unlessLost(async () => {
      try {
        // Unlike `tryLock`, `lock` reports the holders.
        const wait = command.do === "lock" ? options.wait : 0;
        const lock = await this.#client.lock(resource, { ...options, wait });
        return this.#acquired(command, lock);
      } catch (error) {
        if (error instanceof LockHeld) {
          const holders = error.holders.map(({ holder, fencingToken }) => ({
            holder,
            fencingToken: String(fencingToken),
          }));
          return { outcome: "held", holders, retryAfterMs: Math.floor(error.retryAfter ?? 0) };
        }
        throw error;
      }
    });
  }

  #acquired(command: Json, lock: HeldLock): Json {
    this.#held.set(nameOf(command), { lock });
    return { outcome: "acquired", token: lock.token, fencingToken: String(lock.fencingToken) };
  }

  async #withLock(command: Json, signal: AbortSignal): Promise<Json> {
    await this.#client.withLock(String(command.resource), { ...lockOf(command), signal }, (lock) => {
      const working = this.#work({ lock }, command);
      this.#emit({ event: "working", of: nameOf(command), fencingToken: String(lock.fencingToken) });
      return orInterrupted(working, lock.signal);
    });
    return { outcome: "done" };
  }

  async #lockAll(command: Json, signal: AbortSignal): Promise<Json> {
    const resources = (command.resources as Json[]).map((one) => {
      const { mode, maxHolders } = lockOf(one);
      return { resource: String(one.resource), mode, maxHolders };
    });
    const options = { ...lockOf(command), mode: undefined, signal };
    try {
      const lock = await this.#client.lockAll(resources, options);
      this.#held.set(nameOf(command), { lock });
      const tokens = Array.from(lock.fencingTokens, ([resource, token]) => [resource, String(token)]);
      return { outcome: "acquired", fencingTokens: Object.fromEntries(tokens) };
    } catch (error) {
      return error instanceof LockHeld ? { outcome: "held", resource: error.resource } : Promise.reject(error);
    }
  }

  async #lead(command: Json, signal: AbortSignal, onError: (error: unknown) => void): Promise<Json> {
    const work: LeaderWork<unknown> = (term) => {
      const event = { of: nameOf(command), fencingToken: String(term.fencingToken) };
      const working = this.#work({}, command);
      this.#emit({ event: "working", ...event });
      const cancelled = fired(term.signal).then(() => this.#emit({ event: "cancelled", ...event }));
      return Promise.race([working, cancelled.then(() => (this.#heldAs(event).lingers ? working : undefined))]);
    };
    const { holder, lease, lockDelay } = lockOf(command);
    const grace = command.graceMs as number | undefined;
    const options = {
      holder,
      lease,
      lockDelay,
      grace,
      signal,
      onError,
      ...(command.renew === false && { renew: false }),
    };
    await this.#client.lead(String(command.resource), work, options);
    return { outcome: "done" };
  }

  #complete(command: Json, signal: AbortSignal): Promise<Json> {
    return unlessLost(async () => {
      await this.#claim(command).complete(responseOf(command), {
        retention: command.retentionMs as number | undefined,
        responseRetention: command.responseRetentionMs as number | undefined,
        signal,
      });
      return { outcome: "completed" };
    });
  }

  #abandon(command: Json, signal: AbortSignal): Promise<Json> {
    return unlessLost(async () => {
      await this.#claim(command).abandon(effectOf(command), String(command.reason ?? ""), {
        keepCheckpoint: command.keepCheckpoint === true,
        signal,
      });
      return { outcome: "abandoned" };
    });
  }

  #finish(command: Json): Json {
    const { finish } = this.#heldAs(command);
    if (finish === undefined) {
      throw invalid("no running work with that name");
    }
    finish(responseOf(command) ?? new StoredResponse(0));
    return {};
  }

  #fail(command: Json): Json {
    const { fail } = this.#heldAs(command);
    if (fail === undefined) {
      throw invalid("no running work with that name");
    }
    fail(effectOf(command) === "none" ? new NoEffect("the work threw") : new WorkFailed("the work threw"));
    return {};
  }

  async #lost(command: Json, signal: AbortSignal): Promise<Json> {
    const since = performance.now();
    const { claim, lock } = this.#heldAs(command);
    const lost = claim?.signal ?? lock?.signal;
    if (lost === undefined) {
      throw invalid("no claim or lock with that name");
    }
    await orInterrupted(fired(lost), signal);
    const { reason } = lost;
    return {
      reason: reason instanceof LeaseLost ? reason.reason : "UNKNOWN",
      afterMs: Math.round(performance.now() - since),
    };
  }

  /** Work that runs until a `finish` or `fail` command. */
  #work(held: Held, command: Json): Promise<StoredResponse> {
    return new Promise((finish, fail) => this.#held.set(nameOf(command), { ...held, finish, fail }));
  }

  #heldAs({ of }: Json): Held {
    const held = this.#held.get(String(of));
    if (held === undefined) {
      throw invalid("unknown handle name");
    }
    return held;
  }

  #claim(command: Json): Claim {
    const { claim } = this.#heldAs(command);
    if (claim === undefined) {
      throw invalid("no claim with that name");
    }
    return claim;
  }

  #lockOf(command: Json): HeldLock | HeldLockGroup {
    const { lock } = this.#heldAs(command);
    if (lock === undefined) {
      throw invalid("no lock with that name");
    }
    return lock;
  }
}

async function asJson<O extends DescMessage>(output: O, response: Promise<MessageShape<O>>): Promise<Json> {
  return toJson(output, await response) as Json;
}

async function unlessLost(action: () => Promise<Json>): Promise<Json> {
  try {
    return await action();
  } catch (error) {
    if (error instanceof LeaseLost) {
      return { outcome: "lost", reason: error.reason };
    }
    throw error;
  }
}

/** Maps an error from `idempotent` to the equivalent outcome of `begin`. */
function attemptOf(error: unknown): Exclude<Attempt, { outcome: "claimed" }> | undefined {
  const unused = { attempt: 0, holder: "" };
  if (error instanceof InFlight) {
    const { retryAfter, leaseLeft } = error;
    return { outcome: "inFlight", retryAfter, leaseLeft, claimedAt: undefined, ...unused };
  }
  if (error instanceof Mismatch) {
    return { outcome: "mismatch", operation: error.operation };
  }
  if (error instanceof Uncertain) {
    return { outcome: "uncertain", since: error.since, checkpoint: new Uint8Array(), ...unused };
  }
  if (error instanceof ResponseGone) {
    return { outcome: "replay", response: undefined, completedAt: undefined, retentionLeft: 0, attempt: 0 };
  }
  return error instanceof LeaseLost ? { outcome: "lost", loss: error } : undefined;
}

/** Rejects on cancellation. A lost lease is reported separately. */
async function orInterrupted<T>(working: Promise<T>, signal: AbortSignal): Promise<T> {
  let onAbort: (() => void) | undefined;
  const interrupted = new Promise<never>((_, reject) => {
    onAbort = () => {
      if (!(signal.reason instanceof LeaseLost)) {
        reject(signal.reason);
      }
    };
    signal.addEventListener("abort", onAbort);
  });
  try {
    return await Promise.race([working, interrupted]);
  } finally {
    if (onAbort !== undefined) {
      signal.removeEventListener("abort", onAbort);
    }
  }
}

function fired(signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    if (signal.aborted) {
      resolve();
    }
    signal.addEventListener("abort", () => resolve(), { once: true });
  });
}

function errorOf(error: unknown): Json {
  const message = error instanceof Error ? error.message : String(error);
  if (error instanceof WorkFailed || error instanceof NoEffect) {
    return { kind: "WORK", reason: "", message };
  }
  if (error instanceof NotStored) {
    return { kind: "NOT_STORED", reason: "", message };
  }
  if (error instanceof ClaimlockError) {
    const { kind, reason, retryAfter } = error;
    return { kind, reason, message, ...(retryAfter === undefined ? {} : { retryAfterMs: Math.floor(retryAfter) }) };
  }
  const kind = error instanceof Error && "kind" in error ? String(error.kind) : "DEFECT";
  return { kind, reason: "", message };
}

function nameOf(command: Json): string {
  return String(command.as);
}

function invalid(message: string): ClaimlockError {
  return new ClaimlockError("INVALID", message);
}
