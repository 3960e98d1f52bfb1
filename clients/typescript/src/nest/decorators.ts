import { type CustomDecorator, createParamDecorator, type ExecutionContext, SetMetadata } from "@nestjs/common";
import type { IdempotencyHandle, IdempotencyOverrides } from "../http/options.js";
import type { NestRequest } from "./options.js";

export const IDEMPOTENT = "claimlock:idempotent";

/**
 * Runs a handler, or each handler of a controller, once per idempotency key. Handler options override controller
 * options, which override module options.
 */
export function Idempotent<R = NestRequest, T = unknown>(options: IdempotencyOverrides<R, T> = {}): CustomDecorator {
  return SetMetadata(IDEMPOTENT, options);
}

/** Injects the request's `IdempotencyHandle`, or undefined if the request is not protected. */
export const IdempotencyClaim: () => ParameterDecorator = createParamDecorator(
  (_: unknown, context: ExecutionContext): IdempotencyHandle | undefined =>
    context.switchToHttp().getRequest<{ idempotency?: IdempotencyHandle }>().idempotency,
);
