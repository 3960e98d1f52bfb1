import { parse, stringify } from "../util/extended-json.js";
import { invalid } from "../util/invalid-argument.js";

/** A step's result as it is stored. */
export interface StoredResult {
  readonly result: string;
  readonly types: string | null;
}

export type Replay = { action: "replay" } & StoredResult;

const EXTENDED = "js:extended";
const UNDEFINED = "js:undefined";

/** @throws TypeError if a later attempt could not restore the value. */
export async function encode(value: unknown): Promise<{ result: string; types: string }> {
  if (value === undefined) {
    return { result: "null", types: UNDEFINED };
  }
  const { text, isPlain } = stringify(value);
  const stored = { result: await text, types: isPlain ? "" : EXTENDED };
  decode(stored);
  return stored;
}

/** A resumable function's input has no `types`, so that every language can read it. */
export async function encodeInput(input: unknown): Promise<string> {
  const refusal = "cannot be stored as plain JSON";
  const { result, types } = await encode(input).catch((error) => {
    throw invalid("input", `${refusal}: ${Object(error).message}`);
  });
  if (types !== "") {
    throw invalid("input", `${refusal}: it is undefined, or contains a value such as a bigint, a Map or NaN`);
  }
  return result;
}

/** Ignores the `types` of other languages. */
export function decode<T>({ result, types }: StoredResult): T {
  if (types === UNDEFINED) {
    return undefined as T;
  }
  return types === EXTENDED ? (parse(result) as T) : JSON.parse(result);
}
