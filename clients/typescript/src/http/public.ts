export type { HeaderFilter } from "./headers.js";
export type {
  Awaitable,
  CommonOptions,
  HandlerResponse,
  Hook,
  IdempotencyEvent,
  IdempotencyHandle,
  IdempotencyOptions,
  IdempotencyOverrides,
  ReferenceOption,
  RestoredResponse,
  ScopeOption,
} from "./options.js";
export type { Problem, ProblemBody, ProblemKind } from "./problem.js";
export type { ScopeValue } from "./scope.js";
