import {
  applyDecorators,
  type CustomDecorator,
  createParamDecorator,
  type ExecutionContext,
  SetMetadata,
  UseInterceptors,
} from "@nestjs/common";
import type { IdempotencyHandle, IdempotencyOverrides } from "../http/options.js";
import { ModuleCheck } from "./checks.js";
import { IDEMPOTENT, type NestRequest } from "./options.js";

/**
 * Runs an HTTP route, or each route of a controller, once per idempotency key. Handler options override controller
 * options, which override module options.
 */
export function Idempotent<R = NestRequest, T = unknown>(options: IdempotencyOverrides<R, T> = {}): CustomDecorator {
  // Also recorded under the method's name, in case a later decorator replaces the function and drops its metadata.
  const decorator = applyDecorators(
    SetMetadata(IDEMPOTENT, options),
    Reflect.metadata(IDEMPOTENT, options),
    UseInterceptors(ModuleCheck),
  );
  return Object.assign(decorator, { KEY: IDEMPOTENT });
}

/** Injects the request's `IdempotencyHandle`, or undefined if the request is not protected. */
export const IdempotencyClaim: () => ParameterDecorator = createParamDecorator(
  (_: unknown, context: ExecutionContext): IdempotencyHandle | undefined =>
    context.switchToHttp().getRequest<{ idempotency?: IdempotencyHandle }>().idempotency,
);
