import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import * as http from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { checkOptions } from "../util/check-options.js";
import { defaultCommand } from "./binary.js";
import { type ReservedPort, reservePort } from "./ports.js";

/** Options for {@link startClaimlock}. */
export interface TestServerOptions {
  /** The server binary. Default: `CLAIMLOCK_BIN`, then `claimlock` on the `PATH`, then the package `claimlock-server`. */
  command?: string | undefined;
  /**
   * Extra flags for `claimlock serve`, such as `["--max-response-body", "64KiB"]`. `--store-timeout` defaults to 10 s
   * to tolerate busy machines.
   */
  args?: readonly string[] | undefined;
  /** The startup timeout in milliseconds. Default: 30 s. */
  timeout?: number | undefined;
}

/** A test server with its own ports and store. */
export interface TestServer extends AsyncDisposable {
  /** The gRPC endpoint, such as `http://127.0.0.1:40123`. */
  readonly endpoint: string;
  /** The HTTP endpoint for health checks and metrics. */
  readonly httpEndpoint: string;
  /** The log output so far. */
  readonly log: string;
  /** Kills the server to simulate a crash. Keeps its data. */
  kill(): Promise<void>;
  /** Shuts the server down gracefully. Keeps its data. */
  shutDown(): Promise<void>;
  /** Starts a stopped server with the same ports and data. */
  startAgain(): Promise<void>;
  /** Stops the server and deletes its data. */
  stop(): Promise<void>;
}

const TIMEOUT = 30_000;
const POLL_INTERVAL = 20;
/** Longer than the server's default, so that a busy machine does not look like a store outage. */
const STORE_TIMEOUT = "10s";
const STARTUP_LINE = /gRPC on (\S+) and HTTP on (\S+)/;

/**
 * Starts `claimlock serve` with an embedded store, in a temporary directory and on free loopback ports.
 *
 * @throws Error if the server fails to start. The message includes its log.
 */
export async function startClaimlock(options: TestServerOptions = {}): Promise<TestServer> {
  checkOptions("startClaimlock", options, ["command", "args", "timeout"]);
  const directory = await mkdtemp(join(tmpdir(), "claimlock-"));
  const server = new ServerProcess(options, directory, await reservePort(), await reservePort());
  try {
    await server.startAgain();
    return server;
  } catch (error) {
    await server.stop();
    throw error;
  }
}

class ServerProcess implements TestServer {
  readonly #options: TestServerOptions;
  readonly #directory: string;
  readonly #ports: readonly ReservedPort[];
  #running: { child: ChildProcess; closed: Promise<string> } | undefined;
  #wasKilled = false;
  #grpc: string;
  #http: string;
  #log = "";

  constructor(options: TestServerOptions, directory: string, grpc: ReservedPort, http: ReservedPort) {
    this.#options = options;
    this.#directory = directory;
    this.#ports = [grpc, http];
    this.#grpc = `127.0.0.1:${grpc.port}`;
    this.#http = `127.0.0.1:${http.port}`;
  }

  get endpoint(): string {
    return `http://${this.#grpc}`;
  }

  get httpEndpoint(): string {
    return `http://${this.#http}`;
  }

  get log(): string {
    return this.#log;
  }

  async startAgain(): Promise<void> {
    const deadline = performance.now() + (this.#options.timeout ?? TIMEOUT);
    const { command = defaultCommand(), args = [] } = this.#options;
    const addresses = [
      "--grpc-addr",
      this.#grpc,
      "--http-addr",
      this.#http,
      "--data-dir",
      join(this.#directory, "data"),
    ];
    const child = spawn(command, ["serve", ...addresses, ...args], {
      // The server exits when its stdin closes, as it does if this process is killed.
      stdio: ["pipe", "pipe", "pipe"],
      // A SIGKILL of this process group would otherwise leave the embedded store running.
      detached: true,
      env: {
        ...withoutSettings(process.env),
        CLAIMLOCK_STORE_TIMEOUT: STORE_TIMEOUT,
        CLAIMLOCK_EXIT_ON_STDIN_CLOSE: "true",
        // A test may flush the store. A flag overrides the variable.
        CLAIMLOCK_REFUSE_CLAIMS_AFTER_DATA_LOSS: "false",
        CLAIMLOCK_EMBEDDED_FSYNC: "everysec",
      },
    });
    // Clean up even if the test never stops the server.
    const atExit = () => child.kill();
    process.once("exit", atExit);
    const closed = once(child, "close").then(
      ([code]) => `exited with code ${code}`,
      (error: Error) =>
        "failed to start: install claimlock on the PATH or the package claimlock-server (Linux only), " +
        `or set CLAIMLOCK_BIN to its path (${error.message})`,
    );
    void closed.finally(() => process.off("exit", atExit));
    this.#running = { child, closed };
    this.#wasKilled = false;
    child.stderr.on("data", (text: Buffer) => {
      this.#log += text.toString("utf8");
    });
    const listening = new Promise<RegExpExecArray>((resolve) => {
      createInterface({ input: child.stdout }).on("line", (line) => {
        const addresses = STARTUP_LINE.exec(line);
        if (addresses !== null) {
          resolve(addresses);
        }
      });
    });
    const tooLate = new AbortController();
    const late = setTimeout(deadline - performance.now(), "timed out during startup", { signal: tooLate.signal }).catch(
      () => "",
    );
    const started = await Promise.race([listening, closed, late]);
    tooLate.abort();
    if (typeof started === "string") {
      await this.#end("SIGKILL");
      throw new Error(`${command} serve ${started}\n${this.#log}`);
    }
    // `args` may have overridden them.
    this.#grpc = started[1] ?? this.#grpc;
    this.#http = started[2] ?? this.#http;
    while (!(await isReady(this.#http))) {
      if (performance.now() > deadline) {
        throw new Error(`${command} serve did not become ready\n${this.#log}`);
      }
      await setTimeout(POLL_INTERVAL);
    }
  }

  async kill(): Promise<void> {
    await this.#end("SIGKILL");
    this.#wasKilled = true;
  }

  shutDown(): Promise<void> {
    return this.#end("SIGTERM");
  }

  async stop(): Promise<void> {
    if (this.#wasKilled && this.#running === undefined) {
      // The embedded store outlives a killed server. A new server adopts it and shuts it down.
      await this.startAgain();
    }
    await this.shutDown();
    for (const port of this.#ports) {
      port.release();
    }
    await rm(this.#directory, { recursive: true, force: true, maxRetries: 10, retryDelay: 100 });
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  async #end(signal: NodeJS.Signals): Promise<void> {
    const running = this.#running;
    this.#running = undefined;
    running?.child.kill(signal);
    await running?.closed;
  }
}

function isReady(address: string): Promise<boolean> {
  return new Promise((resolve) => {
    const request = http.get(`http://${address}/readyz`, { agent: false, timeout: 1000 }, (response) => {
      response.resume();
      resolve(response.statusCode === 200);
    });
    request.on("error", () => resolve(false));
    request.on("timeout", () => request.destroy());
  });
}

/** Keeps the developer's `CLAIMLOCK_*` variables from configuring the test server. */
function withoutSettings(env: NodeJS.ProcessEnv): NodeJS.ProcessEnv {
  return Object.fromEntries(Object.entries(env).filter(([name]) => !name.startsWith("CLAIMLOCK_")));
}
