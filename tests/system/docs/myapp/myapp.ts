// The reader's own functions, and a driver for an example. test_common_jobs.py describes the protocol.
import { createInterface } from "node:readline";
import type pg from "pg";

const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

export async function work(argument: unknown = null, _signal?: AbortSignal) {
  console.log("work", JSON.stringify(argument));
  if ((await lines.next()).value === "fail") throw new Error("timeout");
}

export { work as buildReport, work as enqueue, work as exportAccount, work as sendDigest, work as sendEmail };

export const saveReport = (db: pg.Client, _report: unknown) => db.query("INSERT INTO reports DEFAULT VALUES");

// The example imports this module, so a top-level await would deadlock.
import(`./${process.argv[2]}.js`).then(async (example) => {
  if (process.argv[2]?.startsWith("endpoint")) return;
  console.log("ready");
  for await (const line of lines) {
    const [name = "", argument = ""] = line.split(/ (.*)/);
    const call = example[name](JSON.parse(argument));
    console.log((await call.catch((error: Error) => `error ${error.name}`)) ?? "done");
  }
});
