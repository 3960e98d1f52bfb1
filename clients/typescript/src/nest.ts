/**
 * Idempotent handlers and locked methods for NestJS 11 and 12, on Express or Fastify.
 *
 * @packageDocumentation
 */
import "reflect-metadata";
import {
  type DynamicModule,
  type FactoryProvider,
  Inject,
  Injectable,
  Module,
  type ModuleMetadata,
  type OnApplicationShutdown,
  type Provider,
} from "@nestjs/common";
import { APP_FILTER, APP_INTERCEPTOR, DiscoveryModule } from "@nestjs/core";
import { Claimlock, claimlock } from "./client.js";
import { IdempotencyInterceptor } from "./nest/interceptor.js";
import { LateResults } from "./nest/late-result.js";
import { ClaimlockLocks, LockHeldFilter } from "./nest/locked.js";
import { CLAIMLOCK_OPTIONS, type ClaimlockModuleOptions, type NestRequest } from "./nest/options.js";
import { IdempotentRoutes } from "./nest/routes.js";
import { checkOptions } from "./util/check-options.js";

export { BadOptions } from "./http/options.js";
export type * from "./http/public.js";
export { IdempotencyClaim, Idempotent } from "./nest/decorators.js";
export { ClaimlockLocks, currentLock, Locked, type LockedOptions } from "./nest/locked.js";
export type { ClaimlockModuleOptions, NestRequest } from "./nest/options.js";

/** Options for `ClaimlockModule.forRootAsync`. */
export type ClaimlockModuleAsyncOptions<R = NestRequest> = Pick<ModuleMetadata, "imports"> &
  Pick<FactoryProvider<ClaimlockModuleOptions<R>>, "inject" | "useFactory">;

/** Closes a module-owned client on shutdown. */
@Injectable()
class ClientCloser implements OnApplicationShutdown {
  readonly #options: ClaimlockModuleOptions;
  readonly #client: Claimlock;

  constructor(@Inject(CLAIMLOCK_OPTIONS) options: ClaimlockModuleOptions, @Inject(Claimlock) client: Claimlock) {
    this.#options = options;
    this.#client = client;
  }

  async onApplicationShutdown(): Promise<void> {
    if (this.#options.settings !== undefined) {
      await this.#client.close();
    }
  }
}

/** A global module that enables `@Idempotent()` and `@Locked()`, and provides `Claimlock` and `ClaimlockLocks`. */
@Module({})
// biome-ignore lint/complexity/noStaticOnlyClass: NestJS knows modules by their class.
export class ClaimlockModule {
  static forRoot<R = NestRequest>(options: ClaimlockModuleOptions<R> = {}): DynamicModule {
    return moduleWith({ provide: CLAIMLOCK_OPTIONS, useValue: options });
  }

  static forRootAsync<R = NestRequest>(options: ClaimlockModuleAsyncOptions<R>): DynamicModule {
    checkOptions("forRootAsync", options, ["imports", "inject", "useFactory"]);
    const { imports = [], inject = [], useFactory } = options;
    return moduleWith({ provide: CLAIMLOCK_OPTIONS, inject, useFactory }, imports);
  }
}

function moduleWith(options: Provider, imports: ModuleMetadata["imports"] = []): DynamicModule {
  const client: FactoryProvider<Claimlock> = {
    provide: Claimlock,
    inject: [CLAIMLOCK_OPTIONS],
    useFactory: ({ client, settings }: ClaimlockModuleOptions) =>
      client ?? (settings === undefined ? claimlock() : Claimlock.fromEnv(settings)),
  };
  return {
    module: ClaimlockModule,
    global: true,
    imports: [...imports, DiscoveryModule],
    providers: [
      options,
      client,
      ClientCloser,
      ClaimlockLocks,
      IdempotentRoutes,
      LateResults,
      { provide: APP_INTERCEPTOR, useClass: IdempotencyInterceptor },
      { provide: APP_FILTER, useClass: LockHeldFilter },
    ],
    exports: [Claimlock, ClaimlockLocks, CLAIMLOCK_OPTIONS],
  };
}
