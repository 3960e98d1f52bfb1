import { type ClaimlockError, LeaseLost } from "../errors.js";
import { Alarm, now } from "../util/time.js";

/** The shortest pause between two renewals, where the lease itself is short. */
const SHORTEST_PAUSE = 5;
/** When a lease is renewed first at the latest. What is held for longer is then on the stream, over which its loss is told at once. */
const FIRST_RENEWAL = 1000;

/** What a renewal came to: what is left of the lease, or that it is lost. */
export type Renewal = { readonly leaseLeft: number } | LeaseLost;

/** A lease as it was granted. */
export interface Terms {
  /** For people to read, such as `the lock "nightly"`. */
  readonly what: string;
  readonly lease: number;
  /** Until when it stands at least. */
  readonly until: number;
  /** When its time has passed and no renewal got through: a lock is never renewed again, a claim goes on where nobody took it. */
  readonly goesOnAfterItsTime: boolean;
  /** Whether its end depends on being known to the service's stream, so that it is renewed there at once. */
  readonly atOnce: boolean;
}

/** Asks for a renewal whose answer is of use until the limit. */
export type Renew = (limit: number, stopped: AbortSignal) => Promise<Renewal | ClaimlockError>;

/** Renews a lease until it is stopped, at each third of it, and tells when it is lost. */
export class KeptAlive {
  readonly #terms: Terms;
  readonly #renew: Renew;
  readonly #lost = new AbortController();
  readonly #alarm: Alarm;
  #until: number;
  #next: number;
  #renewing: AbortController | undefined;
  #isStopped = false;
  /** Set where it counts as lost now. A claim may come back. */
  #loss: LeaseLost | undefined;
  /** When its stream broke with which it was to end, until it is renewed after that. */
  #severed: number | undefined;

  constructor(terms: Terms, renew: Renew) {
    this.#terms = terms;
    this.#renew = renew;
    this.#until = terms.until;
    this.#next = now() + (terms.atOnce ? 0 : Math.min(this.#pause(), FIRST_RENEWAL));
    looking(this.#lost.signal, () => this.lookAtTheTime());
    // While something is held, the process is not to end for want of anything to do.
    this.#alarm = new Alarm({ keepsAlive: true }, () => this.#look());
    this.#look();
  }

  /**
   * Fires when the lease is lost. Whoever asks it has the clock looked at too: where this process was held up, no timer may have
   * fired since the lease ended.
   */
  get signal(): AbortSignal {
    this.lookAtTheTime();
    return this.#lost.signal;
  }

  /** The loss, if the lease counts as lost now. */
  get loss(): LeaseLost | undefined {
    this.lookAtTheTime();
    return this.#loss;
  }

  /** Fires the signal for another reason than a loss, and goes on renewing. */
  interrupt(reason: unknown): void {
    this.#lost.abort(reason);
  }

  /** No renewals any more, and no news. */
  stop(): void {
    this.#isStopped = true;
    this.#alarm.clear();
    this.#renewing?.abort();
  }

  /** It is lost. */
  lose(loss: LeaseLost): void {
    if (!this.#isStopped) {
      this.#loss = loss;
      this.stop();
      this.#lost.abort(loss);
    }
  }

  /** It is to be renewed now. */
  renewNow(): void {
    this.#next = now();
    this.#look();
  }

  /** It may have ended with its stream. Nobody else can have it for so long. */
  sever(standsFor: number): void {
    this.#severed = now();
    this.#until = Math.min(this.#until, this.#severed + standsFor);
    this.#look();
  }

  lookAtTheTime(): void {
    if (this.#isStopped || this.#loss !== undefined || now() < this.#until) {
      return;
    }
    const { what } = this.#terms;
    const why = this.#severed === undefined ? "its lease ran out, as no renewal got through" : "its connection broke";
    this.#loss = new LeaseLost("NOT_RENEWED", `${what} is lost: ${why}: stop the work, or see that it is fenced`);
    if (this.#terms.goesOnAfterItsTime) {
      this.#next = now();
    } else {
      this.stop();
    }
    this.#lost.abort(this.#loss);
  }

  #pause(): number {
    return Math.max(this.#terms.lease / 3, SHORTEST_PAUSE);
  }

  #look(): void {
    this.lookAtTheTime();
    if (this.#isStopped) {
      return;
    }
    if (this.#renewing === undefined && now() >= this.#next) {
      void this.#renewed();
    }
    this.#alarm.set(
      Math.min(this.#renewing === undefined ? this.#next : Infinity, this.#loss === undefined ? this.#until : Infinity),
    );
  }

  async #renewed(): Promise<void> {
    const sent = now();
    // What is heard after the lease's end comes too late for a lock, and is as good as before for a claim.
    const limit = this.#until > sent ? this.#until : sent + this.#terms.lease;
    this.#next = sent + this.#pause();
    this.#renewing = new AbortController();
    const answer = await this.#renew(limit, this.#renewing.signal).catch((error: ClaimlockError) => error);
    this.#renewing = undefined;
    if (this.#isStopped) {
      return;
    }
    if (answer instanceof LeaseLost) {
      this.lose(answer);
    } else if ("leaseLeft" in answer) {
      this.#extend(sent, answer.leaseLeft);
    }
    this.#look();
  }

  #extend(sent: number, leaseLeft: number): void {
    // What was sent before its stream broke says nothing of what that did to it.
    if (this.#severed !== undefined && sent <= this.#severed) {
      return;
    }
    this.#severed = undefined;
    // A lock whose time had passed meanwhile is lost, whatever is heard now.
    this.lookAtTheTime();
    this.#until = Math.max(this.#until, sent + leaseLeft);
    if (this.#terms.goesOnAfterItsTime && now() < this.#until) {
      this.#loss = undefined;
    }
  }
}

/** Has something looked at before a signal is asked whether it fired, by whoever kept it. */
function looking(signal: AbortSignal, look: () => void): void {
  const asked = Object.getPrototypeOf(signal) as AbortSignal;
  const asks = (name: "aborted" | "reason") => ({
    configurable: true,
    get: () => {
      look();
      return Reflect.get(asked, name, signal);
    },
  });
  Object.defineProperties(signal, {
    aborted: asks("aborted"),
    reason: asks("reason"),
    throwIfAborted: {
      configurable: true,
      value: () => {
        look();
        asked.throwIfAborted.call(signal);
      },
    },
  });
}
