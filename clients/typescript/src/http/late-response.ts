import { ServerResponse } from "node:http";
import { type CaptureListener, type CaptureOptions, ResponseCapture } from "./capture.js";
import { linesOf, setLines } from "./headers.js";

const READS = ["getHeader", "getHeaders", "getHeaderNames", "hasHeader"];
const WRITES = ["setHeader", "setHeaders", "appendHeader", "removeHeader", "writeHead"];

/** Records what a handler writes to a response that a timeout has already sent. `headersSent` stays true. */
export class LateResponse {
  readonly #res: ServerResponse;
  readonly #copy: ServerResponse;
  readonly #listener: CaptureListener;
  #isResumed = false;
  #hasJustWritten = false;

  /** Call it when the timeout fires, before an error handler changes the status and headers. */
  constructor(res: ServerResponse, options: CaptureOptions, listener: CaptureListener) {
    this.#res = res;
    this.#listener = listener;
    this.#copy = new ServerResponse(res.req).on("error", () => {});
    new ResponseCapture(this.#copy, options, listener);
    this.#copy.statusCode = res.statusCode;
    setLines(this.#copy, linesOf(res));
  }

  /** Diverts further writes. Call it once the timeout's response is sent. */
  attach(): void {
    const [res, copy] = [this.#res, this.#copy];
    const { statusCode: sent } = res;
    for (const name of [...READS, ...WRITES]) {
      Reflect.set(res, name, (...args: unknown[]) => {
        if (WRITES.includes(name)) {
          this.#onHeadWrite();
        }
        const result = Reflect.apply(Reflect.get(copy, name), copy, args);
        return result === copy ? res : result;
      });
    }
    Object.defineProperty(res, "statusCode", {
      configurable: true,
      // Access logs read it after the response has finished.
      get: () => (this.#isResumed ? copy.statusCode : sent),
      set: (status: number) => {
        this.#onHeadWrite();
        copy.statusCode = status;
      },
    });
    // A pipe to a closed response may stop at any point.
    res.write = () => {
      this.#listener.onAbort(false);
      return true;
    };
    res.end = (...args: unknown[]) => {
      // Error handlers call a bare `end()` if the headers are sent, also after the handler's result failed to serialize.
      // It therefore ends an empty response only if it directly follows a status or header.
      if (this.#hasJustWritten || (args[0] && typeof args[0] !== "function")) {
        Reflect.apply(copy.end, copy, args);
      }
      return res;
    };
  }

  /** Whether the handler has ended its response. */
  get isEnded(): boolean {
    return this.#copy.writableEnded;
  }

  /** Records that the framework has the handler's result, and will call `writeHead` once it is serialized. */
  resume(): void {
    this.#isResumed = true;
    this.#hasJustWritten = false;
  }

  #onHeadWrite(): void {
    this.#isResumed = true;
    this.#hasJustWritten = true;
    queueMicrotask(() => {
      this.#hasJustWritten = false;
    });
  }
}
