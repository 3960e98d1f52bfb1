import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { mkdtempSync, rmSync } from "node:fs";
import type { RequestListener } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import multipart from "@fastify/multipart";
import { getRequestListener } from "@hono/node-server";
import { Controller, Post, Req, UploadedFile, UseInterceptors } from "@nestjs/common";
import { ExpressAdapter, FileInterceptor } from "@nestjs/platform-express";
import { FastifyAdapter } from "@nestjs/platform-fastify";
import express, { type RequestHandler } from "express";
import Fastify, { type FastifyInstance, type FastifyRequest } from "fastify";
import { type Context, Hono } from "hono";
import multer from "multer";
import { idempotency } from "../../src/express.js";
import { idempotency as plugin } from "../../src/fastify.js";
import { honoIdempotency } from "../../src/fetch.js";
import { type ClaimRequest, StoredResponse } from "../../src/index.js";
import { Idempotent } from "../../src/nest.js";
import { express4, fastifyListener, nestListener, nestModule, type Options } from "./adapters.js";
import { kindOf, listen, world } from "./support.js";

const here = world();
const dest = mkdtempSync(join(tmpdir(), "claimlock-uploads-"));
after(() => rmSync(dest, { recursive: true }));
const options = (): Options => ({ client: here.client, shared: true, onLeaseOver: "takeOver", onStoreError() {} });
const SIZE = 100_000;

/** Each call uses a new boundary. */
async function upload({ fill = "x", filename = "größe.txt", type = "text/csv", tag = "b" } = {}) {
  const form = new FormData();
  form.append("tag", "ä");
  form.append("tag", tag);
  form.append("meta[id]", "7");
  form.append("file", new Blob([fill.repeat(SIZE)], { type }), filename);
  const encoded = new Response(form);
  const body = Buffer.from(await encoded.arrayBuffer());
  return { body, headers: Object.fromEntries(encoded.headers) };
}

function onExpress(before: RequestHandler[], then: RequestHandler[] = [], create = express): RequestListener {
  return create().use(...before, idempotency(options()), ...then, (req, res) => {
    res.json((req.file ?? Object.values(req.files ?? {}).flat()[0])?.size);
  });
}

async function fastifySize(request: FastifyRequest): Promise<number> {
  const file = Object(request.body).file ?? (await request.file());
  return (Buffer.isBuffer(file) ? file : await file.toBuffer()).length;
}

function nestOnFastify(attachFieldsToBody?: true | "keyValues") {
  @Controller()
  class Uploads {
    @Post()
    @Idempotent(options())
    upload(@Req() request: FastifyRequest) {
      return fastifySize(request);
    }
  }
  const platform = new FastifyAdapter();
  platform.getInstance<FastifyInstance>().register(multipart, attachFieldsToBody ? { attachFieldsToBody } : {});
  return nestListener(nestModule(Uploads), platform);
}

function onHono(read: (c: Context) => Promise<unknown>) {
  const app = new Hono().use((c, next) => read(c).then(next), honoIdempotency(options()));
  return getRequestListener(
    app.post("/", async (c) => c.json(Object((await c.req.formData()).get("file")).size)).fetch,
  );
}

/** Gives multer's result the shape that express-fileupload produces. */
const asFileUpload: RequestHandler = (req, _res, next) => {
  const {
    originalname: name,
    buffer: data = Buffer.alloc(0),
    path: tempFilePath = "",
    mimetype,
    size,
  } = Object(req.file);
  Object.assign(req, { file: undefined, files: { file: { name, data, tempFilePath, mimetype, size } } });
  next();
};

const setups: Record<string, () => RequestListener | Promise<RequestListener>> = {
  "before multer": () => onExpress([], [multer().any()]),
  "after multer in memory": () => onExpress([multer().single("file")]),
  "after multer on disk": () => onExpress([multer({ dest }).fields([{ name: "file" }])]),
  "after multer on Express 4": () => onExpress([express4.json(), multer().any()], [], express4),
  "express-fileupload's fields in memory": () => onExpress([multer().single("file"), asFileUpload]),
  "express-fileupload's fields on disk": () => onExpress([multer({ dest }).single("file"), asFileUpload]),
  Fastify: () => fastifyListener(Fastify().register(multipart).register(plugin, options()).post("/", fastifySize)),
  "NestJS with FileInterceptor": () => {
    @Controller()
    class Uploads {
      @Post()
      @Idempotent(options())
      @UseInterceptors(FileInterceptor("file"))
      upload(@UploadedFile() file: Express.Multer.File) {
        return file.size;
      }
    }
    return nestListener(nestModule(Uploads), new ExpressAdapter());
  },
  "NestJS with @fastify/multipart": () => nestOnFastify(),
  "NestJS with attachFieldsToBody": () => nestOnFastify(true),
  "NestJS with keyValues": () => nestOnFastify("keyValues"),
  Hono: () => onHono(async () => {}),
  "Hono after formData": () => onHono((c) => c.req.formData()),
  "Hono after parseBody": () => onHono((c) => c.req.parseBody()),
};

for (const [name, setup] of Object.entries(setups)) {
  test(`uploads are compared by content: ${name}`, async (t) => {
    const [post, reference] = [await listen(t, await setup()), await listen(t, onExpress([]))];
    const key = randomUUID();
    assert.equal((await post({ key, ...(await upload()) })).text, String(SIZE));
    assert.ok((await post({ key, ...(await upload()) })).isReplay);
    assert.ok((await reference({ key, ...(await upload()) })).isReplay, "every setup computes the same digest");
    for (const change of [{ fill: "y" }, { filename: "other.txt" }, { type: "text/html" }, { tag: "c" }]) {
      assert.equal(kindOf(await post({ key, ...(await upload(change)) })), "mismatch");
    }
  });
}

test("0.1.0 uploads still replay", async (t) => {
  const form = await upload();
  const stored: [RequestListener, Partial<ClaimRequest>][] = [
    [onExpress([]), { body: form.body }],
    [onExpress([multer().any()]), { json: { tag: ["ä", "b"], meta: { id: "7" } } }],
  ];
  for (const [app, content] of stored) {
    const key = randomUUID();
    await here.client.idempotent(
      { ...content, key, onLeaseOver: "takeOver", operation: "POST /" },
      () => new StoredResponse(201, "old"),
    );
    const post = await listen(t, app);
    assert.equal((await post({ key, ...form })).text, "old");
  }
});

test("a consumed body is misconfigured", async (t) => {
  const drain: RequestHandler = (req, _res, next) => void req.resume().on("end", next);
  const remote = (info: object) =>
    multer({
      storage: {
        _handleFile: (_req, file, done) => file.stream.resume().on("end", () => done(null, info)),
        _removeFile() {},
      },
    }).any();
  for (const [app, request] of [
    [onExpress([remote({})]), await upload()],
    [onExpress([remote({ path: join(dest, "moved") })]), await upload()],
    [onExpress([drain]), await upload()],
    [onExpress([express4.json(), drain], [], express4), { body: "text" }],
    [onHono((c) => c.req.raw.text()), { body: "text" }],
  ] as const) {
    const post = await listen(t, app);
    assert.equal(kindOf(await post(request)), "misconfigured");
  }
});
