// Shared by the benchmarks in this directory.

/** Unmeasured, while V8 optimises the code. */
const MAX_WARM_UP_SECONDS = 2;

/**
 * Runs concurrent loops of `operation` and prints the operations per second after the warm-up.
 *
 * @param {number} seconds
 * @param {number} callers
 * @param {(id: string) => Promise<boolean | void>} operation Gets a unique ID. Returns false if it should not count.
 */
export async function printRate(seconds, callers, operation) {
  const run = crypto.randomUUID().slice(0, 8);
  const from = performance.now() + Math.min(seconds, MAX_WARM_UP_SECONDS) * 1000;
  const until = from + seconds * 1000;
  let done = 0;
  await Promise.all(
    Array.from({ length: callers }, async (_, caller) => {
      for (let round = 0, now = 0; now < until; round++) {
        const result = await operation(`bench-${run}-${caller}-${round}`);
        now = performance.now();
        if (result !== false && now >= from && now < until) done++;
      }
    }),
  );
  console.log((done / seconds).toFixed(1));
}

/** The request body of the claim benchmarks. */
export const requestBody = (/** @type {string} */ key) =>
  JSON.stringify({ operation: "POST /v1/charges", amount: 1200, currency: "EUR", customer: key });
