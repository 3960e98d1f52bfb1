import { ClaimlockError } from "../errors.js";

/** The error for an argument that is rejected before anything is sent. */
export function invalid(field: string, description: string): ClaimlockError {
  return new ClaimlockError("INVALID", `${field}: ${description}`, {
    reason: "INVALID_FIELD",
    fields: [{ field, description }],
    nothingHappened: true,
  });
}
