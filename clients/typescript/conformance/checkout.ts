/** The checkout service of tests/effects/README.md. */
import type { AddressInfo } from "node:net";
import express, { type ErrorRequestHandler, type Request } from "express";
import pg from "pg";
import { NOT_FOUND, requireClaim } from "../src/effects.js";
import { idempotency, idempotencyErrors } from "../src/express.js";
import { CallPending, claimlock, NoEffect } from "../src/index.js";
import { transaction } from "./transaction.js";

const LEASE = 2000;
const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL, max: 20 }).on("error", console.error);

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

async function perform(req: Request, step: string): Promise<unknown> {
  const claim = requireClaim(req.idempotency);
  const { key } = claim;
  const [action, name = ""] = step.split(/:(.*)/);
  switch (action) {
    case "send":
      await send(name, key);
      return undefined;
    case "reference":
      return claim.reference(name);
    case "call":
      return claim.callOnce(pool, name, {
        run: (reference) => send("charge", key, reference),
        recover: (reference) => send("find", key, reference),
        rerunAfter: req.get("X-Rerun-After") ? Number(req.get("X-Rerun-After")) : undefined,
      });
    case "once":
      return transaction(pool, async (tx) => {
        const result = await claim.once(tx, name, async (tx) => {
          await send("begun", key);
          const order = await insert(tx, key);
          await send("written", key);
          return order;
        });
        await send("finished", key);
        return result;
      });
    case "insert":
      return insert(pool, key);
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
    const results = [];
    for (const step of req.get("X-Steps")?.match(/[^, ]+/g) ?? []) {
      results.push(await perform(req, step));
    }
    res.status(Number(req.get("X-Status") ?? 201)).json(results.filter((result) => result !== undefined));
  } catch (error) {
    if (req.get("X-Catch") === undefined) {
      throw error;
    }
    res.status(402).type("text").send(String(error));
  }
});
app.use(idempotencyErrors(), report);

const server = app.listen(0, "127.0.0.1", () => {
  console.log(`listening on http://127.0.0.1:${(server.address() as AddressInfo).port}`);
});
