import { readFileSync } from "node:fs";

/** Decodes UTF-8, with or without a byte order mark, and throws for any other file. */
export function readTextFile(file: string): string {
  const text = new TextDecoder("utf-8", { fatal: true }).decode(readFileSync(file));
  if (text.includes("\ufeff")) {
    // A PEM parser may silently skip the certificate that follows it.
    throw new TypeError("it has a byte order mark after its start");
  }
  return text;
}
