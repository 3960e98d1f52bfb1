// One of the Express apps of middleware.js, which forks it and receives its port. Any message requests its CPU time.
import { createHash } from "node:crypto";
import express from "express";
import { Redis } from "ioredis";

const [name, path, dist, endpoint] = process.argv.slice(2);

/**
 * The least that an idempotency middleware can do: reserve the key, then store the response before sending it.
 *
 * @param {Redis} redis
 * @returns {express.RequestHandler}
 */
function redisIdempotency(redis) {
  return async (req, res, next) => {
    const key = `idempotency:${req.get("Idempotency-Key")}`;
    const fingerprint = createHash("sha256").update(JSON.stringify(req.body)).digest("hex");
    if ((await redis.set(key, fingerprint, "PX", 30_000, "NX")) === null) {
      res.sendStatus(409);
      return;
    }
    const { json } = res;
    res.json = (body) => {
      const record = JSON.stringify({ fingerprint, status: res.statusCode, body });
      redis.set(key, record, "PX", 86_400_000).then(() => json.call(res, body), next);
      return res;
    };
    next();
  };
}

/** AWS Powertools wraps a function, so this replaces the handler. No AWS SDK is installed: it connects only to Redis. */
async function powertools() {
  const { IdempotencyConfig, makeIdempotent } = await import("@aws-lambda-powertools/idempotency");
  const { CachePersistenceLayer } = await import("@aws-lambda-powertools/idempotency/cache");
  const { createClient } = await import("@redis/client");
  const lambdaContext = { getRemainingTimeInMillis: () => 30_000 };
  const charge = makeIdempotent(async ({ body }) => ({ charged: body.customer }), {
    persistenceStore: new CachePersistenceLayer({ client: await createClient({ socket: { path } }).connect() }),
    config: new IdempotencyConfig({ eventKeyJmesPath: "key", payloadValidationJmesPath: "body", lambdaContext }),
  });
  // Version 2.35 drops the payload's hash on completion, so it rejects a duplicate instead of replaying it.
  return (req, res) =>
    charge({ key: req.get("Idempotency-Key"), body: req.body }).then(
      (body) => res.status(201).json(body),
      () => res.sendStatus(409),
    );
}

async function claimlock(pipeline = false) {
  const { idempotency } = await import(`${dist}/express.js`);
  const { Claimlock } = await import(`${dist}/index.js`);
  return idempotency({ client: new Claimlock({ endpoint, pipeline }), scope: () => "user-1", onLeaseOver: "takeOver" });
}

const middleware = {
  bare: () => [],
  redis: () => redisIdempotency(new Redis({ path })),
  powertools,
  claimlock,
  pipelined: () => claimlock(true),
  baseline: claimlock,
};

const server = express()
  .post("/charges", express.json(), await middleware[name](), (req, res) => {
    res.status(201).json({ charged: req.body.customer });
  })
  .listen(0, "127.0.0.1", () => process.send(server.address().port));
process.on("message", () => process.send(process.cpuUsage()));
process.on("disconnect", () => process.exit());
