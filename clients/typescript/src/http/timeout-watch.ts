import { AsyncLocalStorage } from "node:async_hooks";
import type { IncomingMessage, ServerResponse } from "node:http";

const downstream = new AsyncLocalStorage<TimeoutWatch | undefined>();

/** Sees `connect-timeout` and `res.setTimeout`, and distinguishes their listeners from the handler by async context. */
export class TimeoutWatch {
  /** The number of `res.setTimeout` events, whose listeners need not respond. */
  idleEvents = 0;
  #isFiring = false;

  /** Patches `emit`, because adding a listener would stop Node.js from closing an idle socket. */
  start(req: IncomingMessage & { timedout?: boolean }, res: ServerResponse, onTimeout: () => void): void {
    if (req.timedout && req.listenerCount("timeout") > 0) {
      onTimeout();
    }
    // In HTTP/2, `res.setTimeout` adds its listener to the stream.
    for (const message of [req, Reflect.get(res, "stream") ?? res] as NodeJS.EventEmitter[]) {
      const { emit } = message;
      message.emit = (event, ...args) => {
        if (event !== "timeout" || message.listenerCount(event) === 0) {
          return emit.call(message, event, ...args);
        }
        onTimeout();
        this.idleEvents += message === req ? 0 : 1;
        // Middleware that awaits the event resumes in the handler's context.
        this.#isFiring = true;
        setImmediate(() => {
          this.#isFiring = false;
        });
        return downstream.run(undefined, () => emit.call(message, event, ...args));
      };
    }
  }

  /** Runs `next` as the handler. */
  run(next: () => unknown): unknown {
    return downstream.run(this, next);
  }

  get isInHandler(): boolean {
    return !this.#isFiring && downstream.getStore() === this;
  }
}
