/**
 * Driver for the `calls` conformance suite. Reads JSON commands from stdin and writes results to stdout, one per line.
 */
import { createInterface } from "node:readline";
import { Claimlock } from "../src/index.js";
import { Dispatcher, type Json } from "./dispatcher.js";

const client = Claimlock.fromEnv({ pipeline: Boolean(process.env.CLAIMLOCK_PIPELINE) });
const dispatcher = new Dispatcher(client, (line) => process.stdout.write(`${JSON.stringify(line)}\n`));

let closing: Json | undefined;
for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line) as Json;
  if (command.do === "close") {
    closing = command;
    break;
  }
  void dispatcher.dispatch(command);
}
await dispatcher.close(Number(process.env.CLAIMLOCK_CALL_TIMEOUT ?? 10) * 1000);
if (closing !== undefined) {
  process.stdout.write(`${JSON.stringify({ id: closing.id, ok: {} })}\n`);
}
process.stdin.destroy();
