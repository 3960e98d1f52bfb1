/** Decides when a stored value fails a step. By default, only a change of the code fails a function that has had an effect. */
import { invalid } from "../util/invalid-argument.js";
import { hasMembers, needsParser, type Rule } from "./stored-value.js";
import type { Parsing } from "./types.js";

/** The rules for one step. */
export interface Checks {
  /** For a value that an earlier run has stored. */
  readonly replay: Rule;
  /** For the result of a call that has just happened. */
  readonly call: Rule;
  /** For the result of a `once` that has not committed. */
  readonly write: Rule;
  /** Throws if the step must not start. `call` is set for a `callOnce`. */
  beforeEffect?(name: string, call?: Parsing<unknown>): void;
}

/** A function's own options, and its decoded input. */
type Definition = Parsing<unknown> & { readonly strict?: boolean | undefined; readonly input: unknown };

const LENIENT: Rule = { refuses: "nothing" };
const EXACT: Rule = { refuses: "changes", unparsed: "refuse" };

export const BARE_CHECKS: Checks = { replay: { refuses: "renames" }, call: LENIENT, write: LENIENT };

/** The rule for a function's input and result. One that was not strict when it began may have members that nothing reads. */
export function ruleOf(strict: boolean | undefined, beganStrict = true): Rule {
  return strict === false ? LENIENT : { refuses: strict || beganStrict ? "changes" : "renames" };
}

/** The checks of a resumable function's step. A rehearsal has no real effects, so it can refuse at any step. */
export function checksOf(
  { strict, parseStored, input }: Definition,
  moment: { readonly isFirstStep: boolean; readonly beganStrict?: boolean; readonly isRehearsal?: boolean },
): Checks {
  if (strict === false) {
    return { replay: LENIENT, call: LENIENT, write: LENIENT };
  }
  const beforeFirstEffect: Checks["beforeEffect"] = (name, call) => {
    if (!parseStored && hasMembers(input)) {
      throw needsParser("input of this Resumable", input);
    }
    // Whether a call returns an object is known only after its effect. With `strict: true`, the caller has chosen where to parse.
    if (call && !call.parseStored && strict === undefined) {
      throw invalid(
        "parseStored",
        `the result of step ${JSON.stringify(name)} is stored, so a renamed member would be undefined. Add to the call a function that ` +
          "lists every member that run returns, such as `parseStored: ({ id, paid }) => ({ id, paid })`, or `parseStored: String` if it returns text",
      );
    }
  };
  const beforeEffect = moment.isFirstStep ? beforeFirstEffect : undefined;
  if (moment.isRehearsal) {
    return { replay: EXACT, call: EXACT, write: EXACT, beforeEffect };
  }
  const own: Rule = { refuses: strict ? "changes" : "nothing", unparsed: "warn" };
  const replay: Rule = { ...ruleOf(strict, moment.beganStrict), unparsed: "warn" };
  return { replay, call: own, write: moment.isFirstStep ? EXACT : own, beforeEffect };
}
