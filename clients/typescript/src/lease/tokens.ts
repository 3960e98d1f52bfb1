import { randomUUID } from "node:crypto";

let source: () => string = randomUUID;

/** A token that nobody else has: one for each execution, to be repeated on every retry of a call. */
export function newToken(): string {
  return source();
}

/** Has tokens come from elsewhere; from nowhere else again without one. For tests. */
export function setTokenSource(tokens: (() => string) | undefined): void {
  source = tokens ?? randomUUID;
}
