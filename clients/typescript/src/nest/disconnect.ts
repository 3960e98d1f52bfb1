import type { IncomingMessage, ServerResponse } from "node:http";

/**
 * Hides a client's disconnect from NestJS until the response is stored.
 *
 * NestJS 12 watches the request's socket. When it closes, NestJS unsubscribes from a handler's Observable and discards a returned stream
 * or `Response`, so the work would never be recorded. The captured response already delays its `close` event, and stands in for the socket.
 */
export function deferDisconnect(req: IncomingMessage, res: ServerResponse): void {
  const { socket } = req;
  // Node.js sets it to null when a stream consumer destroys the request.
  if (!socket) {
    return;
  }
  const once = (event: string, listener: () => void) => (event === "close" ? res : socket).once(event, listener);
  const proxy = new Proxy(socket, {
    get(target, name) {
      const value = name === "once" ? once : Reflect.get(name === "destroyed" ? res : target, name);
      return typeof value === "function" && !Object.hasOwn(target, name) ? value.bind(target) : value;
    },
    set: (target, name, value) => Reflect.set(target, name, value),
  });
  const use = (value: unknown) => Object.defineProperty(req, "socket", { value, writable: true, configurable: true });
  use(proxy);
  res.once("close", () => use(socket));
}
