import { randomUUID } from "node:crypto";

let source: () => string = randomUUID;

/** A unique token for one execution. Retries reuse it. */
export function newToken(): string {
  return source();
}

/** Overrides the generator for tests. Undefined restores the default. */
export function setTokenSource(tokens: (() => string) | undefined): void {
  source = tokens ?? randomUUID;
}
