/** Detects generators, whose body would run only after the claim is completed or the lock is released. */
import { typeName } from "./extended-json.js";

export function generatorError(): TypeError {
  return new TypeError(
    "the work is a generator, so it would run after the key is completed or the lock is released: pass a function that consumes it",
  );
}

/** Throws if calling `work` would not run it. */
export function checkWork(work: unknown): void {
  if (typeof work !== "function") {
    throw new TypeError(`the work must be a function, got ${typeName(work)}: pass the function without calling it`);
  }
  if (typeName(work).endsWith("GeneratorFunction")) {
    throw generatorError();
  }
}
