import { scopeText } from "../http/scope.js";
import type { ClaimRequest } from "../types.js";
import { invalid } from "../util/invalid-argument.js";

/** The scope to send. Refuses what middleware refuses, except that an omitted or blank scope is deliberate. */
export function scopeOf(request: ClaimRequest): string {
  const scope: unknown = "scope" in request ? request.scope : "";
  if (typeof scope === "string" && scope.trim() === "") {
    return scope;
  }
  try {
    scopeText(scope);
  } catch {
    // Only the type of an object is printed, because a whole user record may contain secrets.
    const got =
      Object(scope) === scope
        ? `a value of type ${typeof scope}`
        : typeof scope === "string"
          ? JSON.stringify(scope)
          : scope;
    throw invalid(
      "scope",
      `got ${String(got)}, so one user could receive another's result. Pass the user's ID as a string, or scope: "" ` +
        "for a key that all callers share, which keeps the keys that were stored with an undefined or null scope",
    );
  }
  return String(scope);
}
