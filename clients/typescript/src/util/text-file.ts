import { readFileSync } from "node:fs";

/** Decodes UTF-8, or the UTF-16 that Windows PowerShell writes, and removes byte order marks. */
export function readTextFile(file: string): string {
  const bytes = readFileSync(file);
  if (bytes[0] === 0xfe && bytes[1] === 0xff) {
    bytes.swap16();
  }
  const encoding = bytes[0] === 0xff && bytes[1] === 0xfe ? "utf16le" : "utf8";
  // Concatenated files, such as a CA bundle, can have several marks.
  return bytes.toString(encoding).replaceAll("\ufeff", "");
}
