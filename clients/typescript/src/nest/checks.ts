/** Checks for marks that would protect nothing. */
import {
  type CallHandler,
  type ExecutionContext,
  Inject,
  Injectable,
  type NestInterceptor,
  type OnModuleInit,
  Optional,
} from "@nestjs/common";
import type { Observable } from "rxjs";
import { BadOptions } from "../http/options.js";
import { warnOnce } from "../util/warnings.js";
import type { Handler } from "./entry.js";
import { isRoute } from "./metadata.js";
import { CLAIMLOCK_OPTIONS, IDEMPOTENT } from "./options.js";

/** An interceptor, so that NestJS instantiates it for every mark, even without the module. */
@Injectable()
export class ModuleCheck implements NestInterceptor, OnModuleInit {
  @Optional() @Inject(CLAIMLOCK_OPTIONS) readonly options: unknown;

  onModuleInit(): void {
    if (this.options === undefined) {
      const message = "@Idempotent() protects nothing without its module: import ClaimlockModule.forRoot()";
      // Tests often start one feature module by itself.
      if (process.env.NODE_ENV !== "test" && !process.env.NODE_TEST_CONTEXT) {
        throw new BadOptions(message);
      }
      warnOnce(message);
    }
  }

  intercept(context: ExecutionContext, next: CallHandler): Observable<unknown> {
    // `checkMarks` recognises a route that also handles messages only by a private metadata key.
    if (context.getType() !== "http" && Reflect.hasMetadata(IDEMPOTENT, context.getHandler())) {
      throw new BadOptions(
        `@Idempotent() on ${context.getClass().name}.${context.getHandler().name} does not protect ${context.getType()} calls: inject Claimlock and call idempotent()`,
      );
    }
    return next.handle();
  }
}

/** Throws if a class or one of its methods is marked, but is not called through an HTTP route. */
export function checkMarks(prototype: Record<string, Handler>, names: readonly string[]): void {
  const type = prototype.constructor;
  const misplaced = names.find((name) => {
    const method = prototype[name] as Handler;
    const isMarked = Reflect.hasMetadata(IDEMPOTENT, method) || Reflect.hasOwnMetadata(IDEMPOTENT, prototype, name);
    return isMarked && (!isRoute(method) || Reflect.hasMetadata("microservices:pattern", method));
  });
  const hasNoRoute = names.length > 0 && !names.some((name) => isRoute(prototype[name] as Handler));
  if (misplaced !== undefined || (hasNoRoute && Reflect.hasMetadata(IDEMPOTENT, Object(type)))) {
    throw new BadOptions(
      `@Idempotent() on ${type.name}${misplaced ? `.${misplaced}` : ""} protects only HTTP routes: in a resolver, message handler, gateway or provider, inject Claimlock and call idempotent()`,
    );
  }
}
