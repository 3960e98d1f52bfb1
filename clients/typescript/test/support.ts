import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { after } from "node:test";
import { fileURLToPath } from "node:url";
import { type Claim, Claimlock, type ClaimRequest } from "../src/index.js";
import { reservePort } from "../src/testing/ports.js";
import { startClaimlock, type TestServer, type TestServerOptions } from "../src/testing.js";

/** The package directory. */
export const PACKAGE = fileURLToPath(new URL("../../", import.meta.url));
const BUILT = fileURLToPath(new URL("../../../../target/debug/claimlock", import.meta.url));
/** The servers that this process has started. */
const servers: TestServer[] = [];

/** `CLAIMLOCK_BIN`, or the binary built in this repository. */
export const BINARY = process.env.CLAIMLOCK_BIN || (existsSync(BUILT) ? BUILT : undefined);

export async function service(options: TestServerOptions = {}): Promise<TestServer> {
  const server = await startClaimlock({ command: BINARY, timeout: 60_000, ...options });
  servers.push(server);
  return server;
}

/** A server and a client with default settings, which stop after the tests of the file. */
export async function serverAndClient(): Promise<{ running: TestServer; client: Claimlock }> {
  const running = await service();
  const client = new Claimlock({ endpoint: running.endpoint });
  after(async () => {
    await client.close();
    await running.stop();
  });
  return { running, client };
}

/** Begins a claim that must be granted. */
export async function claimed(client: Claimlock, request: ClaimRequest): Promise<Claim> {
  const attempt = await client.begin(request);
  assert(attempt.outcome === "claimed");
  return attempt.claim;
}

/** A port that stays reserved until this process exits. It refuses connections while no server listens on it. */
export async function freePort(): Promise<number> {
  return (await reservePort()).port;
}

let names = 0;

/** A name that no other test uses. */
export function unique(what: string): string {
  names += 1;
  return `${what}-${process.pid}-${Date.now().toString(36)}-${names}`;
}

export function pause(milliseconds: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, milliseconds));
}

/**
 * Polls until `read` returns a truthy value. The default limit is below the default lease, so lease expiry cannot
 * satisfy it.
 */
export async function eventually<T>(
  what: string,
  read: () => T | Promise<T>,
  limit = 20_000,
): Promise<Exclude<T, false | undefined>> {
  const giveUp = performance.now() + limit;
  for (;;) {
    const seen = await read();
    if (seen) {
      return seen as Exclude<T, false | undefined>;
    }
    if (performance.now() > giveUp) {
      const logs = servers.slice(-3).map((server) => `\nlog of ${server.endpoint}:\n${server.log.slice(-4000)}`);
      throw new Error(`not within ${limit} ms: ${what}\nlast saw ${seen} from ${read}${logs.join("")}`);
    }
    await pause(10);
  }
}

/** {@link eventually} for a condition. */
export async function until(what: string, isSo: () => boolean | Promise<boolean>, limit?: number): Promise<void> {
  await eventually(what, isSo, limit);
}

/** Resolves with the reason when a signal aborts. */
export function fired(signal: AbortSignal): Promise<unknown> {
  return new Promise((resolve) => {
    const onAbort = () => resolve(signal.reason);
    if (signal.aborted) {
      onAbort();
    } else {
      signal.addEventListener("abort", onAbort, { once: true });
    }
  });
}

/** The error that a promise rejects with. */
export async function errorOf(promise: Promise<unknown>): Promise<Error> {
  try {
    await promise;
  } catch (error) {
    return error as Error;
  }
  throw new Error("it was not rejected");
}

/** Blocks the event loop, like CPU-bound work. */
export function stall(milliseconds: number): void {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, milliseconds);
}

interface Ended {
  code: number | null;
  out: string;
  err: string;
}

/** Runs a script in a child process with the client imported, and waits for it to exit. */
export async function runScript(running: TestServer, script: string, ...flags: string[]): Promise<Ended> {
  const prelude = `import { Claimlock, claimlock } from ${JSON.stringify(`${PACKAGE}dist/src/index.js`)};\n`;
  const child = spawn(process.execPath, [...flags, "--input-type=module", "-e", prelude + script], {
    env: { ...process.env, CLAIMLOCK_ENDPOINT: running.endpoint },
  });
  const ended: Ended = { code: null, out: "", err: "" };
  child.stdout.on("data", (text: Buffer) => {
    ended.out += text;
  });
  child.stderr.on("data", (text: Buffer) => {
    ended.err += text;
  });
  const late = setTimeout(() => child.kill("SIGKILL"), 300_000);
  [ended.code] = await once(child, "close");
  clearTimeout(late);
  return ended;
}
