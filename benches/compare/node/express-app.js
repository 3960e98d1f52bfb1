// One of the Express apps of middleware.js, which forks it and receives its port.
import { createHash } from 'node:crypto';
import express from 'express';
import { Redis } from 'ioredis';
import { idempotency } from '../../../clients/typescript/dist/src/express.js';
import { Claimlock } from '../../../clients/typescript/dist/src/index.js';

const [name, path] = process.argv.slice(2);

/**
 * The least that an idempotency middleware can do: reserve the key, then store the response before sending it.
 *
 * @param {Redis} redis
 * @returns {express.RequestHandler}
 */
function redisIdempotency(redis) {
  return async (req, res, next) => {
    const key = `idempotency:${req.get('Idempotency-Key')}`;
    const fingerprint = createHash('sha256').update(JSON.stringify(req.body)).digest('hex');
    if ((await redis.set(key, fingerprint, 'PX', 30_000, 'NX')) === null) {
      res.sendStatus(409);
      return;
    }
    const { json } = res;
    res.json = (body) => {
      const record = JSON.stringify({ fingerprint, status: res.statusCode, body });
      redis.set(key, record, 'PX', 86_400_000).then(() => json.call(res, body), next);
      return res;
    };
    next();
  };
}

const middleware = {
  bare: () => [],
  redis: () => [redisIdempotency(new Redis({ path }))],
  claimlock: () => [idempotency({ scope: () => 'user-1', onLeaseOver: 'takeOver' })],
  pipelined: () => [idempotency({ client: new Claimlock({ endpoint: process.env.CLAIMLOCK_ENDPOINT, pipeline: true }), scope: () => 'user-1', onLeaseOver: 'takeOver' })],
};

const server = express()
  .post('/charges', express.json(), ...middleware[name](), (req, res) => {
    res.status(201).json({ charged: req.body.customer });
  })
  .listen(0, '127.0.0.1', () => process.send(server.address().port));
process.on('disconnect', () => process.exit());
