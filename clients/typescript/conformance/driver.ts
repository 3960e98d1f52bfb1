/**
 * Driver for the `calls` conformance suite. Reads JSON commands from stdin and writes results to stdout, one per line.
 */
import { Claimlock } from "../src/index.js";
import { Dispatcher, type Json } from "./dispatcher.js";

let client: Claimlock;
try {
  client = Claimlock.fromEnv({ pipeline: Boolean(process.env.CLAIMLOCK_PIPELINE) });
} catch (error) {
  console.error(String(error));
  process.exit(2);
}
const dispatcher = new Dispatcher(client, (line) => process.stdout.write(`${JSON.stringify(line)}\n`));

/** `node:readline` also ends a line at U+2028 and U+2029, which JSON strings may contain. */
async function* lines(input: AsyncIterable<string>): AsyncGenerator<string> {
  let pending = "";
  for await (const chunk of input) {
    const parts = (pending + chunk).split("\n");
    pending = parts.pop() ?? "";
    yield* parts;
  }
}

let closing: Json | undefined;
for await (const line of lines(process.stdin.setEncoding("utf8"))) {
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
