import "reflect-metadata";
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as rest } from "node:timers/promises";
import { Injectable, Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { concat, defer, EMPTY, Observable, of } from "rxjs";
import { ClaimlockModule, currentLock, Locked } from "../../src/nest.js";
import { world } from "./support.js";

const here = world();

let working = 0;
let mostAtOnce = 0;

@Injectable()
class Ledger {
  @Locked("ledger", { lease: 10_000, wait: 10_000 })
  post(amount: number): unknown {
    const work = defer(async () => {
      working += 1;
      mostAtOnce = Math.max(mostAtOnce, working);
      assert.ok(currentLock(), "it knows its lock");
      await rest(50);
      working -= 1;
      return amount;
    });
    return concat(of("begun"), work);
  }

  @Locked("ledger-empty")
  nothing(): unknown {
    return EMPTY;
  }

  @Locked("ledger-failing")
  fail(): unknown {
    return new Observable((subscriber) => subscriber.error(new Error("not posted")));
  }
}

test("@Locked() awaits an Observable", async (t) => {
  @Module({ imports: [ClaimlockModule.forRoot({ client: here.client })], providers: [Ledger] })
  class App {}
  const app = await NestFactory.createApplicationContext(App, { logger: false });
  t.after(() => app.close());
  const ledger = app.get(Ledger);
  assert.deepEqual(await Promise.all([ledger.post(1), ledger.post(2), ledger.post(3)]), [1, 2, 3]);
  assert.equal(mostAtOnce, 1);
  assert.equal(await ledger.nothing(), undefined);
  await assert.rejects(async () => await ledger.fail(), /not posted/);
  const free = await here.client.tryLock("ledger-failing");
  assert.ok(free, "it is released where the work fails");
  await free.release();
});
