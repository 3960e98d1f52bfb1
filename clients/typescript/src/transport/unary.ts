import { type DescMessage, type DescMethodUnary, fromBinary, type MessageShape, toBinary } from "@bufbuild/protobuf";
import { Cancelled, type ClaimlockError } from "../errors.js";
import { onAbort, type Signal } from "../util/signals.js";
import { DeadlineTimer, now } from "../util/time.js";
import type { Connection } from "./connection.js";
import { deadlineExceeded, draining, neverSent, toClaimlockError } from "./failure.js";
import { GrpcStream, MAX_TIMEOUT } from "./grpc-stream.js";

/** The metadata that asks the server to end a rotated wait or stream with status OK, which traces do not show as an error. */
export const DRAIN_OK = "claimlock-drain-ok";

/** Sends one attempt of a call as a unary RPC. */
export function sendUnary<I extends DescMessage, O extends DescMessage>(
  connection: Connection,
  method: DescMethodUnary<I, O>,
  message: MessageShape<I>,
  headers: Record<string, string>,
  deadline: number,
  signal: Signal | undefined,
  keepsAlive = true,
): Promise<MessageShape<O> | ClaimlockError> | ClaimlockError {
  const { label } = connection;
  const left = Math.ceil(deadline - now());
  if (signal?.aborted) {
    return new Cancelled(signal.reason);
  }
  if (left <= 0) {
    return neverSent(label);
  }
  let request: Uint8Array;
  try {
    request = toBinary(method.input, message);
  } catch (error) {
    return toClaimlockError(error, label);
  }
  return new Promise((resolve) => {
    let response: MessageShape<O> | ClaimlockError | undefined;
    const metadata = { "grpc-timeout": `${Math.min(left, MAX_TIMEOUT)}m`, ...headers };
    const stream = new GrpcStream(connection, method, metadata, {
      onOpen: () => {},
      onMessage: (bytes) => {
        if (response !== undefined) {
          throw new Error("more than one response message");
        }
        // An empty WatchLock response means that the lock is free.
        const isRotated = bytes.length === 0 && DRAIN_OK in headers && method.name !== "WatchLock";
        // Copied, because the buffer may also hold the responses of other calls.
        response = isRotated ? draining() : fromBinary(method.output, new Uint8Array(bytes));
      },
      onEnd: (failure) => {
        timer.clear();
        unlisten();
        // The server also cancels the call when its deadline passes.
        const isLate = failure?.kind === "DEFECT" && now() >= deadline;
        resolve(
          isLate ? deadlineExceeded(label) : (failure ?? response ?? toClaimlockError("no response message", label)),
        );
      },
    });
    const unlisten = onAbort(signal, () => stream.end(new Cancelled(signal?.reason)));
    const timer = new DeadlineTimer({ keepsAlive, graceAfterStall: true }, () => {
      connection.reportFailure(stream.session);
      stream.end(stream.session === undefined ? neverSent(label) : deadlineExceeded(label));
    });
    timer.set(deadline);
    stream.send(0, request);
    stream.close();
  });
}
