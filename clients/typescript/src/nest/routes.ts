import { Inject, Injectable, type OnModuleInit, type Type, UseInterceptors } from "@nestjs/common";
import { DiscoveryService, HttpAdapterHost, MetadataScanner, Reflector } from "@nestjs/core";
import type { FastifyInstance } from "fastify";
import { Claimlock } from "../client.js";
import { observe } from "../http/body.js";
import { watchHandlerTimeout } from "../http/fastify-reply.js";
import { MULTIPART } from "../http/form.js";
import { Guard } from "../http/guard.js";
import { mediaType } from "../http/headers.js";
import { type IdempotencyOverrides, mergeOptions, readOptions, routeOptions } from "../http/options.js";
import { checkOptions } from "../util/check-options.js";
import { checkMarks } from "./checks.js";
import { entryInterceptor, type Handler, observed, reportsEntry } from "./entry.js";
import { checkCronLocks } from "./locked.js";
import { checkMetadata, isRoute } from "./metadata.js";
import { CLAIMLOCK_OPTIONS, type ClaimlockModuleOptions, IDEMPOTENT, type NestRequest } from "./options.js";

type Overrides = IdempotencyOverrides<NestRequest> | undefined;

/** Resolves the options of each protected handler, and validates them at startup. */
@Injectable()
export class IdempotentRoutes implements OnModuleInit {
  readonly #guards = new WeakMap<Type, WeakMap<Handler, Guard<NestRequest> | undefined>>();
  readonly #options: ClaimlockModuleOptions;
  readonly #client: Claimlock;
  readonly #discovery: DiscoveryService;
  readonly #scanner: MetadataScanner;
  readonly #reflector: Reflector;
  readonly #host: HttpAdapterHost;

  constructor(
    @Inject(CLAIMLOCK_OPTIONS) options: ClaimlockModuleOptions,
    @Inject(Claimlock) client: Claimlock,
    @Inject(DiscoveryService) discovery: DiscoveryService,
    @Inject(MetadataScanner) scanner: MetadataScanner,
    @Inject(Reflector) reflector: Reflector,
    @Inject(HttpAdapterHost) host: HttpAdapterHost,
  ) {
    this.#options = options;
    this.#client = client;
    this.#discovery = discovery;
    this.#scanner = scanner;
    this.#reflector = reflector;
    this.#host = host;
    checkMetadata();
    // NestJS binds the routes before it calls `onModuleInit`.
    for (const { metatype } of discovery.getControllers()) {
      for (const name of scanner.getAllMethodNames(metatype?.prototype)) {
        instrument(metatype as Type, name);
      }
    }
  }

  onModuleInit(): void {
    checkOptions("ClaimlockModule", this.#options, ["client", "settings", "idempotency"]);
    for (const { instance, metatype } of [...this.#discovery.getControllers(), ...this.#discovery.getProviders()]) {
      const prototype = instance ? Object.getPrototypeOf(instance) : metatype?.prototype;
      if (prototype) {
        checkMarks(prototype, this.#scanner.getAllMethodNames(prototype));
        checkCronLocks(prototype, this.#scanner.getAllMethodNames(prototype));
      }
    }
    const keyHeaders = new Set<string>();
    for (const { metatype } of this.#discovery.getControllers()) {
      const prototype: Record<string, Handler> | undefined = metatype?.prototype;
      for (const name of prototype === undefined ? [] : this.#scanner.getAllMethodNames(prototype)) {
        const guard = this.guard(metatype as Type, prototype?.[name] as Handler);
        if (guard !== undefined) {
          keyHeaders.add(guard.options.header.toLowerCase());
        }
      }
    }
    this.#addFastifyHooks([...keyHeaders]);
  }

  #addFastifyHooks(keyHeaders: readonly string[]): void {
    const { httpAdapter } = this.#host;
    if (httpAdapter?.getType() !== "fastify") {
      return;
    }
    watchHandlerTimeout(httpAdapter.getInstance());
    // With `attachFieldsToBody`, `@fastify/multipart` consumes an upload before any interceptor runs.
    httpAdapter.getInstance<FastifyInstance>().addHook("preParsing", ({ raw, headers }, _reply, payload, done) => {
      if (mediaType(headers["content-type"]) === MULTIPART && keyHeaders.some((name) => name in headers)) {
        observe(raw);
      }
      done(null, payload);
    });
  }

  /** A handler's guard, or undefined if it is not protected. */
  guard(controller: Type, handler: Handler): Guard<NestRequest> | undefined {
    let forController = this.#guards.get(controller);
    if (forController === undefined) {
      forController = new WeakMap();
      this.#guards.set(controller, forController);
    }
    if (!forController.has(handler)) {
      forController.set(handler, this.#createGuard(controller, handler));
    }
    return forController.get(handler);
  }

  #createGuard(controller: Type, handler: Handler): Guard<NestRequest> | undefined {
    const forHandler: Overrides = this.#reflector.get(IDEMPOTENT, handler);
    const forController: Overrides = this.#reflector.get(IDEMPOTENT, controller);
    if (forHandler === undefined && forController === undefined) {
      return undefined;
    }
    const forModule = mergeOptions({ client: this.#client }, this.#options.idempotency ?? {});
    const inherited = mergeOptions<NestRequest>(forModule, forController ?? {});
    return new Guard(
      readOptions(forHandler === undefined ? inherited : routeOptions<NestRequest>(inherited, forHandler)),
    );
  }
}

/** Makes a marked route report its start. An inherited method is replaced in its own class, which keeps the order of routes. */
function instrument(controller: Type, name: string): void {
  let owner = controller.prototype;
  while (!Object.hasOwn(owner, name)) {
    owner = Object.getPrototypeOf(owner);
  }
  const mark: Overrides = Reflect.getOwnMetadata(IDEMPOTENT, owner, name);
  if (mark !== undefined) {
    Reflect.defineMetadata(IDEMPOTENT, mark, owner[name]);
  }
  const isMarked = [owner[name], controller].some((target) => Reflect.hasMetadata(IDEMPOTENT, target));
  if (isMarked && isRoute(owner[name]) && !reportsEntry(owner[name])) {
    const value = observed(owner[name]);
    UseInterceptors(entryInterceptor)(owner, name, { value });
    Reflect.defineProperty(owner, name, { value });
  }
}
