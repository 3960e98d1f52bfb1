import { Claimlock } from "@claimlock/client";
import { ClaimlockModule, Idempotent } from "@claimlock/client/nest";
import { startClaimlock, type TestServer } from "@claimlock/client/testing";
import { Controller, type INestApplication, Post } from "@nestjs/common";
import { Test } from "@nestjs/testing";
import request from "supertest";

@Controller("orders")
class OrdersController {
  runs = 0;

  @Post()
  @Idempotent({ scope: () => "ann", onLeaseOver: "takeOver" })
  create() {
    return { order: ++this.runs };
  }
}

let server: TestServer;
let app: INestApplication;

const post = (amount: number) =>
  request(app.getHttpServer()).post("/orders").set("Idempotency-Key", "order-1001-0123456789").send({ amount });

jest.setTimeout(60_000);

beforeEach(async () => {
  server = await startClaimlock();
  const imports = [ClaimlockModule.forRoot({ settings: { endpoint: server.endpoint, callTimeout: 3000 } })];
  app = (
    await Test.createTestingModule({ imports, controllers: [OrdersController] }).compile()
  ).createNestApplication();
  await app.listen(0, "127.0.0.1");
});

afterEach(async () => {
  await app.close();
  await server.stop();
});

it("runs an order once", async () => {
  await post(100).expect(201, { order: 1 });
  await post(100).expect(201, { order: 1 });
  await post(999).expect(422);
});

// Jest runs tests in another realm, where `instanceof` fails for the objects and errors that Node.js creates.
it("stores an object created by Node.js", async () => {
  const json = (await new Response('{"items":[1]}').json()) as { items: number[] };
  const { value } = await app
    .get(Claimlock)
    .idempotent({ key: "job", onLeaseOver: "takeOver", json }, async () => json);
  expect(value).toEqual({ items: [1] });
});

it("reports a stopped server as unavailable", async () => {
  await server.shutDown();
  await post(100).expect(503);
});
