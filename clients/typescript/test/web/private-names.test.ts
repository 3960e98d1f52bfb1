/** Private state whose change the client would not notice. See docs/reference/client-contract.md. */
import assert from "node:assert/strict";
import { IncomingMessage, ServerResponse } from "node:http";
import { Socket } from "node:net";
import { test } from "node:test";
import { Code } from "@connectrpc/connect";
import { validateResponse } from "@connectrpc/connect/protocol-grpc";
import express from "express";
import { express4 } from "./adapters.js";

test("Node.js keeps trailers in _trailer", () => {
  const res = new ServerResponse(new IncomingMessage(new Socket()));
  assert.ok(!Reflect.get(res, "_trailer"));
  res.addTrailers({ "X-Sum": "4" });
  assert.ok(Reflect.get(res, "_trailer"));
});

test("Express lists a route's methods and handlers", () => {
  for (const { Router } of [express, express4]) {
    const handler = () => {};
    const { methods, stack } = Object(Router().route("/").post(handler).all(handler));
    assert.deepEqual({ ...methods }, { post: true, _all: true });
    assert.deepEqual([stack[0].method, stack[0].handle], ["post", handler]);
  }
});

test("Express 4 sets _body only if it has parsed the body", async () => {
  for (const type of ["application/json", "text/plain"]) {
    const req = new IncomingMessage(new Socket());
    req.headers = { "content-type": type, "content-length": "2" };
    req.push("{}");
    req.push(null);
    assert.ifError(await new Promise((next) => express4.json()(req, new ServerResponse(req), next)));
    assert.equal("_body" in req, type === "application/json");
  }
});

test("Connect's messages identify a response that is not gRPC", () => {
  const headers = new Headers({ "content-type": "text/html" });
  assert.throws(() => validateResponse(404, headers), { code: Code.Unimplemented, rawMessage: /^HTTP / });
  assert.throws(() => validateResponse(200, headers), { rawMessage: /^unsupported content type/ });
});
