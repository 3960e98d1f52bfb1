import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import * as http from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

/** How a service is started. */
export interface ServiceOptions {
  /** The program; `CLAIMLOCK_BIN`, or `claimlock` of the `PATH`, unless set. */
  command?: string | undefined;
  /**
   * More flags of `claimlock serve`, such as `["--max-response-body", "64KiB"]`. Its `--store-timeout` is 10 s unless set, so that
   * a busy machine is no outage.
   */
  args?: readonly string[] | undefined;
  /** For how long to wait until it serves, in milliseconds; 30 s unless set. */
  timeout?: number | undefined;
}

/** A service that runs for a test, on free ports and with a store of its own. */
export interface TestService extends AsyncDisposable {
  /** Where it answers calls, such as `http://127.0.0.1:40123`. */
  readonly endpoint: string;
  /** Where it answers health checks and metrics over HTTP. */
  readonly httpEndpoint: string;
  /** What it logged so far. */
  readonly log: string;
  /** Kills it, as a crash would. What it stored is kept. */
  kill(): Promise<void>;
  /** Ends it as a shutdown would, letting its callers know. What it stored is kept. */
  shutDown(): Promise<void>;
  /** Starts it again at the same place, with what it stored. */
  startAgain(): Promise<void>;
  /** Ends it, and removes what it stored. */
  stop(): Promise<void>;
}

const TIMEOUT = 30_000;
const BETWEEN_LOOKS = 20;
/** More patience than the service has by itself: on a busy machine a store that is slow for a second is no outage to tell tests of. */
const STORE_TIMEOUT = "10s";
const SERVES = /gRPC on (\S+) and HTTP on (\S+)/;

/**
 * Starts the real `claimlock serve` on its embedded store, in a temporary folder and on free ports of 127.0.0.1.
 *
 * @throws Error where the program cannot be started; its log is in the message.
 */
export async function startClaimlock(options: ServiceOptions = {}): Promise<TestService> {
  const folder = await mkdtemp(join(tmpdir(), "claimlock-"));
  const service = new Service(options, folder);
  try {
    await service.startAgain();
    return service;
  } catch (error) {
    await service.stop();
    throw error;
  }
}

class Service implements TestService {
  readonly #options: ServiceOptions;
  readonly #folder: string;
  #running: { child: ChildProcess; closed: Promise<string> } | undefined;
  #wasKilled = false;
  #grpc = "127.0.0.1:0";
  #http = "127.0.0.1:0";
  #log = "";

  constructor(options: ServiceOptions, folder: string) {
    this.#options = options;
    this.#folder = folder;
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
    const giveUp = performance.now() + (this.#options.timeout ?? TIMEOUT);
    for (;;) {
      try {
        await this.#start(giveUp);
        return;
      } catch (error) {
        // The port that it had may be in use for a moment, by a connection of somebody else.
        if (this.#grpc.endsWith(":0") || performance.now() > giveUp) {
          throw error;
        }
        await setTimeout(BETWEEN_LOOKS);
      }
    }
  }

  async #start(giveUp: number): Promise<void> {
    const { command = process.env.CLAIMLOCK_BIN || "claimlock", args = [] } = this.#options;
    const addresses = ["--grpc-addr", this.#grpc, "--http-addr", this.#http, "--data-dir", join(this.#folder, "data")];
    const child = spawn(command, ["serve", ...addresses, ...args], {
      stdio: ["ignore", "pipe", "pipe"],
      env: { ...withoutSettings(process.env), CLAIMLOCK_STORE_TIMEOUT: STORE_TIMEOUT },
    });
    // It is not to outlive a test that forgets it.
    const atExit = () => child.kill();
    process.once("exit", atExit);
    const closed = once(child, "close").then(
      ([code]) => `ended with ${code}`,
      (error: Error) => `cannot be run: install claimlock, or set CLAIMLOCK_BIN to its path (${error.message})`,
    );
    void closed.finally(() => process.off("exit", atExit));
    this.#running = { child, closed };
    this.#wasKilled = false;
    child.stderr.on("data", (text: Buffer) => {
      this.#log += text.toString("utf8");
    });
    const serves = new Promise<RegExpExecArray>((resolve) => {
      createInterface({ input: child.stdout }).on("line", (line) => {
        const addresses = SERVES.exec(line);
        if (addresses !== null) {
          resolve(addresses);
        }
      });
    });
    const tooLate = new AbortController();
    const late = setTimeout(giveUp - performance.now(), "did not serve in time", { signal: tooLate.signal }).catch(
      () => "",
    );
    const started = await Promise.race([serves, closed, late]);
    tooLate.abort();
    if (typeof started === "string") {
      await this.#end("SIGKILL");
      throw new Error(`${command} serve ${started}\n${this.#log}`);
    }
    // From now on at the same place.
    this.#grpc = started[1] ?? this.#grpc;
    this.#http = started[2] ?? this.#http;
    while (!(await isReady(this.#http))) {
      if (performance.now() > giveUp) {
        throw new Error(`${command} serve does not become ready\n${this.#log}`);
      }
      await setTimeout(BETWEEN_LOOKS);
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
      // Its store lives on, as that of a service that was killed does, and ends with the next one.
      await this.startAgain();
    }
    await this.shutDown();
    await rm(this.#folder, { recursive: true, force: true, maxRetries: 10, retryDelay: 100 });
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

/** Whether it says that it can answer calls. */
function isReady(address: string): Promise<boolean> {
  return new Promise((resolve) => {
    const asking = http.get(`http://${address}/readyz`, { agent: false, timeout: 1000 }, (response) => {
      response.resume();
      resolve(response.statusCode === 200);
    });
    asking.on("error", () => resolve(false));
    asking.on("timeout", () => asking.destroy());
  });
}

/** The settings of whoever runs the tests are not those of the service that they start. */
function withoutSettings(env: NodeJS.ProcessEnv): NodeJS.ProcessEnv {
  return Object.fromEntries(Object.entries(env).filter(([name]) => !name.startsWith("CLAIMLOCK_")));
}
