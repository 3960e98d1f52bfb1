import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { mkdtempSync, readdirSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { after, before, describe, it } from "node:test";
import { Claimlock } from "../src/index.js";
import type { TestServer } from "../src/testing.js";
import { BINARY, PACKAGE, runScript, service, unique, until } from "./support.js";

describe("a process", () => {
  let running: TestServer;

  before(async () => {
    running = await service();
  });

  after(() => running.stop());

  const run = (script: string) => runScript(running, script);

  for (const [name, target] of [
    ["that is killed", "process.pid"],
    ["whose group is killed", "-process.pid"],
  ]) {
    it(`${name} stops its test server`, async (t) => {
      const directory = mkdtempSync(join(tmpdir(), "kill-"));
      t.after(() => rmSync(directory, { recursive: true, maxRetries: 10 }));
      const script = `
        const { service } = await import(${JSON.stringify(`${PACKAGE}dist/test/support.js`)});
        process.stdout.write((await service()).httpEndpoint, () => process.kill(${target}, "SIGKILL"));
      `;
      const env = { ...process.env, TMPDIR: directory };
      const { stdout } = spawn(process.execPath, ["--input-type=module", "-e", script], { detached: true, env });
      const url = new URL("/readyz", await text(stdout));
      await until("the server exits", () =>
        fetch(url).then(
          () => false,
          () => true,
        ),
      );
      await until("the store exits", () => !readdirSync(directory, { recursive: true }).join().includes("redis.pid"));
    });
  }

  it("with a frozen clock retries a call", async () => {
    const { out, err } = await run(`
      const { TestProxy } = await import(${JSON.stringify(`${PACKAGE}dist/src/testing.js`)});
      const proxy = await TestProxy.start(process.env.CLAIMLOCK_ENDPOINT);
      proxy.cut();
      setTimeout(() => proxy.pass(), 300);
      setTimeout(() => process.exit(1), 30_000);
      (await import("node:test")).mock.timers.enable();
      globalThis.performance = { now: () => 0 };
      const client = new Claimlock({ endpoint: proxy.endpoint });
      console.log((await client.idempotent({ onLeaseOver: "takeOver", key: "frozen" }, () => "done")).value);
      process.exit();
    `);
    assert.equal(out, "done\n", err);
  });

  it("exits when idle without close", async () => {
    const { code, err } = await run(`
      const client = claimlock();
      await client.idempotent({ onLeaseOver: "takeOver", key: ${JSON.stringify(unique("key"))} }, () => 1);
      const lock = await client.lock(${JSON.stringify(unique("resource"))}, { lease: 10_000 });
      // Long enough to have been renewed over the stream.
      await new Promise((resolve) => setTimeout(resolve, 1500));
      await lock.release();
      const since = performance.now();
      process.on("exit", () => {
        if (performance.now() - since > 5000) {
          process.exitCode = 3;
        }
      });
    `);
    assert.deepEqual([code, err], [0, ""]);
  });

  it("exits at once and keeps a throttle", async () => {
    const throttle = `
      const lock = await claimlock().tryLock(${JSON.stringify(unique("throttle"))}, { lease: 86_400_000, renew: false });
      console.log(lock !== undefined);
      setTimeout(() => process.exit(3), 1000).unref();
    `;
    assert.deepEqual(await run(throttle), { code: 0, out: "true\n", err: "" });
    assert.deepEqual(await run(throttle), { code: 0, out: "false\n", err: "" });
  });

  it("frees the async context of a dropped throttle, and keeps every dropped lock", async () => {
    const script = `
      const request = new (await import("node:async_hooks")).AsyncLocalStorage();
      const [client, hour, contexts, names] = [claimlock(), { lease: 3_600_000, renew: false }, [], []];
      const throttles = [
        (name) => client.tryLock(name, hour),
        (name) => client.lock(name, hour).then((lock) => lock.signal.addEventListener("abort", () => {})),
        (name) => client.lock(name, hour).then((lock) => client.adoptLock(lock.handOver())),
        (name) => client.lockAll([name], hour),
      ];
      // The timers of the two connections retain the context of a call each, so these calls have none.
      await (await client.lock("dropped-first", hour)).renew();
      await client.tryLock("dropped-renewed", { lease: 3000 });
      const drop = async (throttle) => {
        const context = {};
        contexts.push(new WeakRef(context));
        names.push("dropped-" + names.length);
        await request.run(context, throttle, names.at(-1));
      };
      for (const throttle of throttles) await drop(throttle);
      for (let round = 0; round < 10; round += 1) {
        await new Promise((resolve) => setTimeout(resolve, 400));
        gc();
      }
      const free = await Promise.all([...names, "dropped-renewed"].map((name) => client.tryLock(name, { lockDelay: 0 })));
      console.log(contexts.map((context) => context.deref() === undefined).join(), free.some(Boolean));
      await client.close();
    `;
    const { out, err } = await runScript(running, script, "--expose-gc");
    assert.equal(out, "true,true,true,true false\n", err);
  });

  it("stays alive until a hung block expires", async () => {
    const { code, out } = await run(`
      const hang = () => new Promise(() => {});
      await claimlock().withLock("hung", { lease: 1000, renew: false }, hang).catch((error) => console.log(error.reason));
    `);
    assert.deepEqual([code, out], [0, "NOT_RENEWED\n"]);
  });

  it("exits while several completions are being retried", async () => {
    const { code, out, err } = await run(`
      const { startClaimlock } = await import(${JSON.stringify(`${PACKAGE}dist/src/testing.js`)});
      const server = await startClaimlock({ command: ${JSON.stringify(BINARY)} });
      const client = new Claimlock({ endpoint: server.endpoint, callTimeout: 2000 });
      let started = 0, stop;
      const stopped = new Promise((resolve) => (stop = resolve)).then(() => server.stop());
      const job = async (number) => {
        if (++started === 10) stop();
        await stopped;
        await new Promise((resolve) => setTimeout(resolve, 200 * number));
      };
      const jobs = Array.from({ length: 10 }, (_, number) => client.idempotent({ onLeaseOver: "takeOver", key: "k" + number }, () => job(number)));
      console.log((await Promise.allSettled(jobs)).length);
      setTimeout(() => process.exit(3), 5000).unref();
    `);
    assert.deepEqual([code, out], [0, "10\n"], err);
  });

  it("exits after its pipelined calls", async () => {
    const { code, out, err } = await run(`
      const client = new Claimlock({ endpoint: process.env.CLAIMLOCK_ENDPOINT, pipeline: true });
      const resource = ${JSON.stringify(unique("resource"))};
      await client.acquireLock({ resource, lockToken: "held-for-a-moment", lease: { seconds: 2n } });
      // Nothing else keeps the process alive.
      const { outcome } = await client.acquireLock({ resource, lockToken: "waits-for-its-end", wait: { seconds: 60n } });
      console.log(outcome.case);
      const since = performance.now();
      process.on("exit", () => {
        if (performance.now() - since > 5000) {
          process.exitCode = 3;
        }
      });
    `);
    assert.deepEqual([code, out.trim(), err], [0, "acquired", ""]);
  });

  it("exits despite a refused address", async () => {
    const { code, err } = await run(`
      import dns from "node:dns";
      const addresses = ["127.0.0.2", "127.0.0.1"].map((address) => ({ address, family: 4 }));
      dns.lookup = (_host, _options, done) => process.nextTick(done, null, addresses);
      const endpoint = process.env.CLAIMLOCK_ENDPOINT.replace("127.0.0.1", "claimlock.test");
      // Each client starts at a random address.
      for (let clients = 0; clients < 16; clients += 1) {
        await new Claimlock({ endpoint }).renewLock({ resource: "r", lockToken: "one-execution-0001" });
      }
      setTimeout(() => process.exit(3), 5000).unref();
    `);
    assert.deepEqual([code, err], [0, ""]);
  });

  it("stays alive until a lease is lost", async () => {
    const { code, out } = await run(`
      const lock = await claimlock().lock(${JSON.stringify(unique("resource"))}, { lease: 30000 });
      lock.signal.addEventListener("abort", () => console.log(lock.signal.reason.reason));
      const thief = new Claimlock({ endpoint: process.env.CLAIMLOCK_ENDPOINT });
      await thief.releaseLock({ resource: lock.resource, lockToken: lock.token });
    `);
    assert.deepEqual([code, out.trim()], [0, "RELEASED"]);
  });

  it("exits after a reset during close", async () => {
    const { code, err } = await run(`
      import net from "node:net";
      import { TestProxy } from ${JSON.stringify(`${PACKAGE}dist/src/testing.js`)};
      const server = net.createServer((socket) => socket.on("error", () => {}).end());
      await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
      const proxy = await TestProxy.start("http://127.0.0.1:" + server.address().port);
      const port = Number(new URL(proxy.endpoint).port);
      const { end } = net.Socket.prototype;
      let cuts = 0;
      net.Socket.prototype.end = function (...last) {
        const ended = end.apply(this, last);
        if (this.localPort === port) {
          cuts += 1;
          proxy.cutOnce();
        }
        return ended;
      };
      const client = net.connect(port, "127.0.0.1");
      await new Promise((resolve) => client.on("error", () => {}).on("close", resolve));
      await proxy.close();
      server.close();
      if (cuts === 0) {
        process.exitCode = 3;
      }
    `);
    assert.deepEqual([code, err], [0, ""]);
  });

  it("awaits background releases", async () => {
    const key = unique("key");
    const { code } = await run(`
      const giveUp = new AbortController();
      const working = claimlock().idempotent({ onLeaseOver: "takeOver", key: ${JSON.stringify(key)}, signal: giveUp.signal }, async (claim) => {
        giveUp.abort();
        throw new Error("gone");
      });
      await working.catch(() => {});
    `);
    assert.equal(code, 0);
    const client = new Claimlock({ endpoint: running.endpoint });
    const attempt = await client.begin({ key, onLeaseOver: "takeOver" });
    assert(attempt.outcome === "claimed");
    assert.equal(attempt.claim.takenOver, true);
    await client.close();
  });
});
