import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { startClaimlock, type TestServer, type TestServerOptions } from "../src/testing.js";

/** The package directory. */
export const PACKAGE = fileURLToPath(new URL("../../", import.meta.url));
const BUILT = fileURLToPath(new URL("../../../../target/debug/claimlock", import.meta.url));

/** Starts a server from `CLAIMLOCK_BIN`, or from the binary built in this repository. */
export function service(options: TestServerOptions = {}): Promise<TestServer> {
  const command = process.env.CLAIMLOCK_BIN || (existsSync(BUILT) ? BUILT : undefined);
  return startClaimlock({ command, timeout: 60_000, ...options });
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

/** Polls a condition. The default limit is below the default lease, so lease expiry cannot satisfy it. */
export async function until(what: string, isSo: () => boolean | Promise<boolean>, limit = 20_000): Promise<void> {
  const giveUp = performance.now() + limit;
  while (!(await isSo())) {
    if (performance.now() > giveUp) {
      throw new Error(`not within ${limit} ms: ${what}`);
    }
    await pause(20);
  }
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
