/** The driver of the suite of calls: takes commands, a line of JSON each, from standard input, and answers them on standard output. */
import { createInterface } from "node:readline";
import { Claimlock } from "../src/index.js";
import { Desk, type Json } from "./dispatcher.js";

const client = Claimlock.fromEnv({ pipeline: Boolean(process.env.CLAIMLOCK_PIPELINE) });
const desk = new Desk(client, (line) => process.stdout.write(`${JSON.stringify(line)}\n`));

let closing: Json | undefined;
for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line) as Json;
  if (command.do === "close") {
    closing = command;
    break;
  }
  void desk.take(command);
}
await desk.close(Number(process.env.CLAIMLOCK_CALL_TIMEOUT ?? 10) * 1000);
if (closing !== undefined) {
  process.stdout.write(`${JSON.stringify({ id: closing.id, ok: {} })}\n`);
}
process.stdin.destroy();
