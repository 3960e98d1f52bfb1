/** Detects stored JSON that decodes to another value than was stored. */
import { isDeepStrictEqual } from "node:util";
import { ClaimlockError } from "../errors.js";
import { typeName } from "../util/extended-json.js";
import { invalid } from "../util/invalid-argument.js";
import { warnOnce } from "../util/warnings.js";
import { decode, type StoredResult } from "./result.js";
import { warn } from "./sql.js";
import type { Parsing } from "./types.js";

type Path = readonly string[];

/** What makes decoding fail. */
export interface Rule {
  /** `changes` is any lost member. `renames` is one that is lost while `parseStored` looks for another in vain. */
  readonly refuses: "changes" | "renames" | "nothing";
  /** For an object without `parseStored`. By default it is accepted. */
  readonly unparsed?: "warn" | "refuse";
}

/** Members that libraries read to find out what kind of object they have. */
const PROTOCOL_MEMBERS = ["then", "catch", "toJSON", "length"];

/**
 * Decodes a stored value. If that loses a member, it throws or warns, depending on the rule.
 *
 * @param parsing - Undefined if the application has no place for a `parseStored`.
 */
export function restore<T>(
  stored: StoredResult,
  subject: string,
  parsing: Parsing<T> | undefined,
  { refuses, unparsed }: Rule,
): T {
  const parse = (value: unknown) => (parsing?.parseStored ? parsing.parseStored(value) : (value as T));
  const value = parse(decode(stored));
  if (value instanceof Promise) {
    value.catch(() => {});
    throw invalid("parseStored", "it returned a promise: pass a synchronous function");
  }
  if (unparsed && !parsing?.parseStored && hasMembers(value)) {
    if (unparsed === "refuse") {
      throw needsParser(subject, value);
    }
    warnOnce(
      `the ${subject} is not checked, although its function is strict, so a renamed member would be undefined: ` +
        "give the step a parseStored that returns the members that your code knows",
    );
  }
  // A member that changes the outcome has been read, for example under its former name.
  const isIgnored = (path: Path) => {
    try {
      return !differs(value, parse(without(decode(stored), path)), parse(decode(stored)));
    } catch {
      return false;
    }
  };
  const dropped = parsing?.parseStored && missing(decode(stored), value).find(isIgnored)?.join(".");
  const lost = dropped ?? rounded(stored.result);
  if (lost !== undefined) {
    const message = `the stored ${subject} has the member ${JSON.stringify(lost)}, which decoding loses or changes`;
    const expected = refuses === "renames" && dropped !== undefined ? absent(decode(stored), parse) : undefined;
    if (refuses === "changes" || expected !== undefined) {
      const rename = expected === undefined ? "" : `, and lacks ${JSON.stringify(expected)}`;
      throw new ClaimlockError(
        "INVALID",
        `${message}${rename}: parseStored must read every member that this code or an older version stores`,
      );
    }
    warn(`${message}; a strict resumable function cannot replay this`);
  }
  return value;
}

export function needsParser(subject: string, value: unknown): ClaimlockError {
  const members = `{ ${Object.keys(Object(value)).join(", ")} }`;
  const example = /^\{( [A-Za-z_$][\w$]*,?)+ \}$/.test(members) ? `(${members}) => (${members})` : "schema.parse";
  return invalid(
    "parseStored",
    `the ${subject} is stored, so a renamed member would be undefined. Add \`parseStored: ${example}\` to its options`,
  );
}

/** The first member that `parse` reads although the stored value lacks it. */
function absent(stored: unknown, parse: (value: unknown) => unknown): string | undefined {
  let found: string | undefined;
  const watch = (value: unknown): unknown => {
    if (!Array.isArray(value) && typeName(value) !== "Object") {
      return value;
    }
    const has = (target: object, name: string | symbol) => {
      if (typeof name === "string" && !(name in target) && !Array.isArray(target) && !PROTOCOL_MEMBERS.includes(name)) {
        found ??= name;
      }
      return name in target;
    };
    return new Proxy(Object(value), {
      has,
      get: (target, name) => (has(target, name) ? watch(target[name]) : undefined),
    });
  };
  try {
    parse(watch(stored));
  } catch {
    // It has accepted the value itself, so it rejects only the proxy.
  }
  return found;
}

/** Whether it has a member that could be renamed, unlike an ID or a list of IDs. */
export function hasMembers(value: unknown): boolean {
  if (Array.isArray(value)) {
    return value.some(hasMembers);
  }
  return typeof value === "object" && !ArrayBuffer.isView(value) && Object.keys(value ?? {}).length > 0;
}

/** The name of an integer that a number cannot hold, which another language may have stored. */
function rounded(text: string): string | undefined {
  let found: string | undefined;
  if (/\d{16}/.test(text)) {
    JSON.parse(text, (name, value) => {
      const isRounded = Number.isInteger(value) && !Number.isSafeInteger(value) && !text.includes(String(value));
      found ??= isRounded ? name : undefined;
    });
  }
  return found;
}

/** The stored members, other than null, that the parsed value lacks. */
function missing(stored: unknown, parsed: unknown, parent: Path = []): Path[] {
  if (Object(stored) !== stored || Object(parsed) !== parsed) {
    return [];
  }
  return Object.entries(Object(stored)).flatMap(([name, member]) => {
    const [kept, path] = [Object(parsed)[name], [...parent, name]];
    return kept === undefined && member !== null ? [path] : missing(member, kept, path);
  });
}

/** Ignores the parts that also differ in `repeated`, a second decoding of the same JSON, such as a random default. */
function differs(value: unknown, other: unknown, repeated: unknown): boolean {
  if (isDeepStrictEqual(value, repeated)) {
    return !isDeepStrictEqual(value, other);
  }
  const members = typeof value === "object" ? Object.entries(value ?? {}) : [];
  return members.some(([name, member]) => differs(member, Object(other)[name], Object(repeated)[name]));
}

function without(value: unknown, path: Path): unknown {
  const owner = path.slice(0, -1).reduce((each, name) => Object(each)[name], value);
  Reflect.deleteProperty(Object(owner), path.at(-1) ?? "");
  return value;
}
