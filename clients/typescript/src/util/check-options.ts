import { typeName } from "./extended-json.js";
import { invalid } from "./invalid-argument.js";

/** The properties of `CallOptions`. */
export const CALL_OPTIONS = ["timeout", "signal"];

/**
 * Refuses a misspelt option, which the compiler misses in JavaScript and in an object that is not a literal.
 *
 * @throws ClaimlockError of kind `INVALID` unless `options` is undefined, or an object with only `known` properties.
 *   It also accepts the `internal` ones, but does not suggest them.
 */
export function checkOptions(
  subject: string,
  options: object | undefined,
  known: readonly string[],
  internal?: readonly string[],
): void {
  if (options !== undefined && typeof options !== "object") {
    throw invalid("options", `expected an object of ${subject} options, got ${typeName(options)}`);
  }
  for (const name of Object.keys(options ?? {})) {
    if (!known.includes(name) && !internal?.includes(name)) {
      throw invalid(name, `unknown ${subject} option; remove it, or use one of: ${known.join(", ")}`);
    }
  }
}
