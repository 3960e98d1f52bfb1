/** Tells a handler from middleware by its source, because their signatures can be the same. If in doubt, it is middleware. */

/** Whether a function takes arguments that its `length` does not count, as a wrapper of middleware does. */
export function isVariadic(handler: { readonly length: number }): boolean {
  const source = String(handler);
  return /^[^(=]*\([^)]*\.\.\.[\w$]+\s*\)/.test(source) || (handler.length === 0 && /\barguments\b/.test(source));
}

/** Whether a function with the parameters `(req, res, next)` uses `next` for errors or not at all, so that it admits no request. */
export function passesOnlyErrors(handler: object): boolean {
  const source = String(handler).replace(/\s\/\/.*|\s\/\*[\s\S]*?\*\//g, " ");
  const [, next, body = ""] = /^[^(]*\([^()]*,\s*(\w+)[\s,]*\)(.*)/s.exec(source) ?? [];
  // A callback's `error` is undefined on success, unless it has been tested.
  const errors = Array.from(
    body.matchAll(/\bcatch[\s(]+(\w+)|\bif\s*\((\w+)\)/g),
    ([, caught, tested]) => caught ?? tested,
  );
  const error = ["new\\s", "[\\w.]+\\(", ...errors.map((name) => `${name}\\s*\\)`)].join("|");
  const others = body.replace(new RegExp(`\\.catch\\(${next}\\)|\\b${next}\\(\\s*(?=${error})`, "g"), " ");
  return next !== undefined && !new RegExp(`\\b(${next}|arguments)\\b`).test(others);
}
