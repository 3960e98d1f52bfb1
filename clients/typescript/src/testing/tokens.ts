import { setTokenSource } from "../lease/tokens.js";

/** A deterministic token generator. Dispose of it to restore random tokens. */
export interface TokenSource extends Disposable {
  /** The tokens generated so far, in order. */
  readonly made: readonly string[];
}

/**
 * Makes this process generate sequential tokens, starting at `PREFIX-0000000000000001`.
 *
 * @param prefix - 1 to 47 characters from `[A-Za-z0-9_-]`. Use one per test, because tokens must not be reused on a
 *   server.
 */
export function fixedTokens(prefix = "token"): TokenSource {
  const made: string[] = [];
  setTokenSource(() => {
    const token = `${prefix}-${String(made.length + 1).padStart(16, "0")}`;
    made.push(token);
    return token;
  });
  return { made, [Symbol.dispose]: () => setTokenSource(undefined) };
}
