import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { Readable } from "node:stream";
import { describe, it } from "node:test";
import { runInNewContext } from "node:vm";
import { gzipSync } from "node:zlib";
import { Mismatch, NotStored, ResponseGone, StoredResponse, Uncertain } from "../src/index.js";
import { errorOf, serverAndClient, unique } from "./support.js";

const { client } = await serverAndClient();
const never = () => assert.fail("the work must not run");

class Money {
  readonly #cents = 5;
  get cents() {
    return this.#cents;
  }
}

function upload(content: string, name = "a.txt"): FormData {
  const form = new FormData();
  form.append("file", new File([content], name));
  return form;
}

function* generate() {
  yield never();
}

async function* generateAsync() {
  yield never();
}

describe("values of idempotent work", () => {
  async function firstAndReplay<T>(work: () => T | Promise<T>): Promise<T[]> {
    const request = { key: unique("key"), onLeaseOver: "takeOver" } as const;
    return [(await client.idempotent(request, work)).value, (await client.idempotent<T>(request, never)).value];
  }

  for (const [name, value] of Object.entries({
    Map: new Map<unknown, unknown>([
      [1, new Set([2n])],
      ["1", undefined],
    ]),
    bigint: 2n ** 70n,
    "non-finite numbers": [Number.NaN, Number.NEGATIVE_INFINITY],
    bytes: [Buffer.from("$&"), new Uint8Array([1, 2, 3]).subarray(1), new Float64Array([0.5]), new ArrayBuffer(2)],
    Error: { error: Object.assign(new RangeError("declined", { cause: new Error("limit") }), { code: 402 }) },
    RegExp: /a$&/gi,
    "an object that looks like a tag": { $claimlock: "BigInt", value: "1" },
  })) {
    it(`replays ${name}`, async () => assert.deepEqual(await firstAndReplay(() => value), [value, value]));
  }

  it("accepts absent optional fields", async () => {
    class Filter {
      declare name?: string;
      isEmpty() {
        return this.name === undefined;
      }
    }
    const json = new Filter();
    assert.deepEqual(
      (await client.idempotent({ key: unique("key"), onLeaseOver: "takeOver", json }, () => json)).value,
      {},
    );
  });

  it("an unreadable field fails the replay", async () => {
    for (const field of [Promise.resolve(1), new Map([[1, Promise.resolve(1)]]), new Money(), new ReadableStream()]) {
      const [request, result] = [
        { key: unique("key"), onLeaseOver: "takeOver", responseRetention: 60_000 } as const,
        { id: 1, field },
      ];
      assert.equal((await client.idempotent(request, () => result)).value, result);
      await assert.rejects(client.idempotent(request, never), ResponseGone);
    }
  });

  it("replays values of another realm", async () => {
    const value = [{}, new Set([1])];
    assert.deepEqual(await firstAndReplay(() => runInNewContext("[{}, new Set([1])]")), [value, value]);
  });

  it("replays a fetched Response", async (t) => {
    const server = createServer((_, response) => {
      response.writeHead(402, { "content-encoding": "gzip", "set-cookie": ["a=1", "b=2"], connection: "close" });
      response.end(gzipSync("declined"));
    }).listen(0, "127.0.0.1");
    t.after(() => server.close());
    await once(server, "listening");
    const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/`;
    for (const [index, response] of (await firstAndReplay(() => fetch(url))).entries()) {
      assert(response instanceof Response);
      assert.deepEqual([response.status, response.url, await response.text()], [402, url, "declined"]);
      assert.deepEqual(response.headers.getSetCookie(), index === 0 ? ["a=1", "b=2"] : []);
      assert.equal(response.headers.get("content-encoding"), null);
    }
  });

  it("replays a nested Response and a form", async () => {
    const work = () => ({ response: new Response(null, { status: 204 }), form: upload("one") });
    for (const { response, form } of await firstAndReplay(work)) {
      assert.deepEqual([response.status, await (form.get("file") as File).text()], [204, "one"]);
    }
  });

  for (const [name, work] of Object.entries<() => unknown>({
    "a symbol": () => Symbol(),
    "a Node stream": () => Readable.from(["a"]),
    "a web stream": () => new ReadableStream(),
    "an iterator": () => [1].values(),
    "private fields": () => new Money(),
    "inherited private fields": () => new (class extends Money {})(),
    "state in a WeakMap": () => {
      const cents = new WeakMap();
      return new (class {
        constructor() {
          cents.set(this, 5);
        }
      })();
    },
    "a generator returned by an expression with an effect": () => unique("effect") && generate(),
    "a network error": () => Response.error(),
    "a StoredResponse whose body is not bytes": () => new StoredResponse(200, { a: 1 } as never),
    "an endless Response": () =>
      new Response(new ReadableStream({ pull: (to) => to.enqueue(new Uint8Array(1 << 24)) })),
    "a consumed Response": async () => {
      const response = new Response("a");
      await response.text();
      return response;
    },
    "a circular Map": () => {
      const map = new Map();
      return map.set(1, map);
    },
    "a generator that asynchronous work resolved to": () => Promise.resolve(generate()),
    "a generator returned after other statements": () => {
      unique("effect");
      return generate();
    },
  })) {
    it(`runs once without storing ${name}`, async () => {
      const request = { key: unique("key"), onLeaseOver: "takeOver" } as const;
      await assert.rejects(client.idempotent(request, work), NotStored);
      await assert.rejects(client.idempotent(request, never), ResponseGone);
    });
  }

  for (const [name, [first, same, other]] of Object.entries({
    Map: [
      { a: 1, b: 2 },
      { b: 2, a: 1 },
      { a: 1, b: 3 },
    ].map((fields) => new Map(Object.entries(fields))),
    Set: [new Set([1, 2]), new Set([2, 1]), new Set([1])],
    bigint: [
      { a: 1n, b: 2 },
      { b: 2, a: 1n },
      { a: "1", b: 2 },
    ],
    bytes: [Buffer.from([1]), new Uint8Array([1]), Buffer.from([2])],
    "file content": [upload("one"), upload("one"), upload("two")],
    "file name": [upload("one"), upload("one"), upload("one", "b.txt")],
    URLSearchParams: ["a=1&a=2&b=3", "b=3&a=1&a=2", "a=2&a=1&b=3"].map((query) => new URLSearchParams(query)),
  })) {
    it(`fingerprints ${name}`, async () => {
      const key = unique("key");
      await client.idempotent({ key, onLeaseOver: "takeOver", json: first }, () => 1);
      assert.equal((await client.idempotent({ key, onLeaseOver: "takeOver", json: same }, never)).value, 1);
      await assert.rejects(client.idempotent({ key, onLeaseOver: "takeOver", json: other }, never), Mismatch);
    });
  }

  it("fingerprints a raw JSON number exactly", async () => {
    const { rawJSON } = JSON as unknown as { rawJSON(text: string): unknown };
    const key = unique("key");
    const request = (amount: string) =>
      ({ key, onLeaseOver: "takeOver", json: new Map([["amount", rawJSON(amount)]]) }) as const;
    await client.idempotent(request("1.000000000000000001"), () => 1);
    assert.equal((await client.idempotent(request("1.000000000000000001"), never)).value, 1);
    await assert.rejects(client.idempotent(request("1.000000000000000099"), never), Mismatch);
  });

  it("replays a 0.1.0 key for a Map", async () => {
    const key = unique("key");
    await client.idempotent({ key, onLeaseOver: "takeOver", jsonBody: '{"items":{}}' }, () => 1);
    assert.equal(
      (await client.idempotent({ key, onLeaseOver: "takeOver", json: { items: new Map([[1, 2]]) } }, never)).value,
      1,
    );
  });

  it("rejects an invalid request early", async () => {
    for (const bad of [
      { json: new Money() },
      { json: [new ReadableStream()] },
      { body: upload("one") },
      { jsonBody: { a: 1 } },
      { onLeaseOver: "uncertain" },
      { onLeaseOver: "" },
    ]) {
      await assert.rejects(client.idempotent({ key: unique("key"), onLeaseOver: "takeOver", ...bad } as never, never), {
        kind: "INVALID",
      });
    }
  });

  it("accepts every spelling of a policy", async () => {
    for (const onLeaseOver of ["markUncertain", "mark_uncertain", "mark-uncertain"] as const) {
      const request = { key: unique("key"), onLeaseOver };
      await errorOf(client.idempotent(request, () => Promise.reject(new Error("timeout"))));
      await assert.rejects(client.idempotent(request, never), Uncertain);
    }
  });

  for (const onLeaseOver of ["takeOver", "markUncertain"] as const) {
    it(`rejects generators: ${onLeaseOver}`, async () => {
      for (const work of [generate, generateAsync, generate.bind(null)]) {
        const request = { key: unique("key"), onLeaseOver };
        await assert.rejects(client.idempotent<unknown>(request, work), /is a generator/);
        assert.deepEqual(await client.idempotent(request, (claim) => claim.takenOver), {
          value: false,
          replayed: false,
        });
        await assert.rejects(client.withLock<unknown>(request.key, {}, work), /is a generator/);
        await assert.rejects(
          client.withLock<unknown>(request.key, {}, () => work()),
          /is a generator/,
        );
        await client.withLock(request.key, { wait: 0 }, () => {});
      }
    });
  }
});
