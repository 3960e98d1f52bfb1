import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test } from "node:test";
import "../../src/express.js";
import "../../src/fastify.js";
import "../../src/fetch.js";

test("adapters load no CommonJS module", () => {
  const loaded = Object.keys(createRequire(import.meta.url).cache);
  // The optional tracing peer has an ES module build for bundlers.
  assert.deepEqual(
    loaded.filter((path) => !path.includes("@opentelemetry")),
    [],
  );
});
