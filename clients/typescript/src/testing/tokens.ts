import { setTokenSource } from "../lease/tokens.js";

/** Tokens that are known beforehand, until it is disposed of. */
export interface TokenSource extends Disposable {
  /** Those that were made so far, in order. */
  readonly made: readonly string[];
}

/**
 * Makes the tokens of this process predictable: `PREFIX-0000000000000001` and so on, for those that no caller gives.
 *
 * @param prefix - 1 to 47 of `[A-Za-z0-9_-]`. Tokens are not to be used twice on one service, so give each test its own.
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
