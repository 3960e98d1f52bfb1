import { Inject, Injectable, type OnModuleInit, type Type } from "@nestjs/common";
import { DiscoveryService, HttpAdapterHost, MetadataScanner, Reflector } from "@nestjs/core";
import type { FastifyInstance } from "fastify";
import { Claimlock } from "../client.js";
import { observe } from "../http/body.js";
import { MULTIPART } from "../http/form.js";
import { Guard } from "../http/guard.js";
import { mediaType } from "../http/headers.js";
import { type IdempotencyOverrides, mergeOptions, readOptions } from "../http/options.js";
import { IDEMPOTENT } from "./decorators.js";
import { CLAIMLOCK_OPTIONS, type ClaimlockModuleOptions, type NestRequest } from "./options.js";

export type Handler = (...args: never[]) => unknown;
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
  }

  onModuleInit(): void {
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
    this.#observeUploads([...keyHeaders]);
  }

  /** With `attachFieldsToBody`, `@fastify/multipart` consumes an upload before any interceptor runs. */
  #observeUploads(keyHeaders: readonly string[]): void {
    const { httpAdapter } = this.#host;
    if (httpAdapter?.getType() !== "fastify") {
      return;
    }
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
    return new Guard(
      readOptions(mergeOptions<NestRequest>(mergeOptions(forModule, forController ?? {}), forHandler ?? {})),
    );
  }
}
