/** The checkout service of tests/system/effects/README.md. */
import type { AddressInfo } from "node:net";
import express, { type ErrorRequestHandler, type Request } from "express";
import pg from "pg";
import { NOT_FOUND, Resumable, type ResumableSteps, Resumer, requireClaim } from "../src/effects.js";
import { idempotency, idempotencyErrors } from "../src/express.js";
import { CallPending, claimlock, NoEffect } from "../src/index.js";
import { transaction } from "./transaction.js";

const LEASE = 2000;
const { DATABASE_URL, POOL_SIZE = 20, STARVATION_TIMEOUT_MS, RESUME_DELAY_MS = 2000, STOP_TIMEOUT_MS } = process.env;
const { RESEND_WITHIN_MS } = process.env;
const pool = new pg.Pool({ connectionString: DATABASE_URL, max: Number(POOL_SIZE) }).on("error", console.error);

/** The service only passes results on, whatever their members. */
const parseStored = (stored: unknown) => stored;

async function send(path: string, key: string, reference = ""): Promise<unknown> {
  const url = `${process.env.PROVIDER_URL}/${path}?${new URLSearchParams({ key, reference })}`;
  const response = await fetch(url, { method: "POST" });
  const body = await response.text();
  switch (response.status) {
    case 200:
      return JSON.parse(body);
    case 404:
      return NOT_FOUND;
    case 412:
      throw new NoEffect(`${path} had no effect`);
    default:
      throw new Error(`${path} failed with status ${response.status}`);
  }
}

async function insert(database: pg.Pool | pg.PoolClient, key: string): Promise<{ order: number }> {
  const { rows } = await database.query("INSERT INTO orders (key) VALUES ($1) RETURNING id", [key]);
  return { order: Number(rows[0].id) };
}

interface Caller {
  readonly steps: Omit<ResumableSteps, "scope">;
  /** Absent in a resumable function. */
  readonly req?: Request;
}

async function performAll(caller: Caller, actions: string): Promise<unknown[]> {
  const held: pg.PoolClient[] = [];
  try {
    const results = [];
    for (const step of actions.match(/[^, ]+/g) ?? []) {
      results.push(await perform(caller, step, held));
    }
    return results.filter((result) => result !== undefined);
  } finally {
    for (const connection of held) {
      connection.off("error", console.error).release();
    }
  }
}

async function perform(caller: Caller, step: string, held: pg.PoolClient[]): Promise<unknown> {
  const { steps, req } = caller;
  const { key } = steps;
  const [action, name = ""] = step.split(/:(.*)/);
  switch (action) {
    case "send":
      await send(name, key);
      return undefined;
    case "reference":
      return requireClaim(req?.idempotency).reference(name);
    case "call":
    case "mail":
      return steps.callOnce(pool, name, {
        run: (reference) => send(action === "call" ? "charge" : "mail", key, reference),
        recover: (reference) => send(action === "call" ? "find" : "inbox", key, reference),
        parseStored,
        resendWithin: RESEND_WITHIN_MS ? Number(RESEND_WITHIN_MS) : undefined,
        rerunAfter: req?.get("X-Rerun-After") ? Number(req.get("X-Rerun-After")) : undefined,
        starvationTimeout: STARVATION_TIMEOUT_MS ? Number(STARVATION_TIMEOUT_MS) : undefined,
      });
    case "ignore":
      return perform(caller, name, held).catch(() => undefined);
    case "once":
    case "undo":
      return transaction(pool, async (tx) => {
        const write = async (tx: pg.PoolClient) => {
          await send("begun", key);
          const order = await insert(tx, key);
          await send("written", key);
          return order;
        };
        const result = await steps.once(tx, name, write, { parseStored });
        await send("finished", key);
        if (action === "undo") {
          await tx.query("ROLLBACK");
        }
        return result;
      });
    case "insert":
      return insert(pool, key);
    case "hold":
      held.push((await pool.connect()).on("error", console.error));
      return undefined;
    case "fence":
      return insertFenced(name, key);
    default:
      throw new Error(`unknown action ${action}`);
  }
}

async function insertFenced(resource: string, key: string): Promise<unknown> {
  // Not `withLock`, which would report a loss before the fence could.
  const lock = await claimlock().lock(resource, { lease: LEASE });
  try {
    await send("locked", key);
    return await transaction(pool, async (tx) => {
      await lock.fence(tx);
      return insert(tx, key);
    });
  } finally {
    await lock.release().catch(console.error);
  }
}

const checkout = new Resumable("checkout", (steps, input: { steps: string }) => performAll({ steps }, input.steps), {
  delay: Number(RESUME_DELAY_MS),
  parseStored: ({ steps }: { steps: string }) => ({ steps }),
});

async function handle(req: Request): Promise<unknown[]> {
  const actions = req.get("X-Steps") ?? "";
  if (req.get("X-Runs") === undefined) {
    return performAll({ steps: requireClaim(req.idempotency), req }, actions);
  }
  const run = () => checkout.run(req.idempotency, pool, { steps: actions });
  for (let runs = Number(req.get("X-Runs")); runs > 1; runs--) {
    await run().catch(console.error);
  }
  return run();
}

const protect = idempotency({
  scope: (req) => req.get("X-User") ?? "",
  lease: LEASE,
  onLeaseOver: "takeOver",
  onStoreError: ({ key, error }) =>
    error instanceof CallPending ? send("hook", key, error.reference) : console.error(error),
});
const report: ErrorRequestHandler = (error, _req, res, _next) => void res.status(500).type("text").send(String(error));

const app = express();
app.post("/checkout", protect, express.json(), async (req, res) => {
  try {
    const cancellation = req.get("X-Cancel") === undefined ? [] : [send("cancel", requireClaim(req.idempotency).key)];
    const results = await Promise.race([handle(req), ...cancellation]);
    if (Array.isArray(results)) {
      res.status(Number(req.get("X-Status") ?? 201)).json(results);
    } else {
      res.sendStatus(503);
    }
  } catch (error) {
    if (req.get("X-Catch") === undefined) {
      throw error;
    }
    res.status(402).type("text").send(String(error));
  }
});
app.post("/resume", async (_req, res) => void res.json(await checkout.resume(pool)));
if (STOP_TIMEOUT_MS) {
  const resumer = new Resumer(pool, [checkout], { stopTimeout: Number(STOP_TIMEOUT_MS) }).start();
  app.post("/stop", async (_req, res) => void res.json(await resumer.stop()));
}
app.use(idempotencyErrors(), report);

const server = app.listen(0, "127.0.0.1", () => {
  console.log(`listening on http://127.0.0.1:${(server.address() as AddressInfo).port}`);
});
