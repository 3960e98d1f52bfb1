import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";

/** A loopback port that refuses connections until a server listens on it. */
export interface ReservedPort {
  readonly port: number;
  release(): void;
}

/**
 * Reserves a port, so that the kernel assigns it to nobody else while its server is down.
 *
 * Node.js cannot bind without listening, but an accepted connection keeps the port in use after its listener closes.
 */
export async function reservePort(): Promise<ReservedPort> {
  const listener = createServer().listen(0, "127.0.0.1");
  await once(listener, "listening");
  const { port } = listener.address() as AddressInfo;
  const client = connect(port, "127.0.0.1");
  try {
    const [[accepted]] = await Promise.all([once(listener, "connection"), once(client, "connect")]);
    for (const end of [client, accepted as Socket]) {
      end.on("error", () => {}).unref();
    }
    return { port, release: () => client.destroy() };
  } finally {
    listener.close();
  }
}
