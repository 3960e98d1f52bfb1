import { isUtf8 } from "node:buffer";
import { finished } from "node:stream";
import type { FastifyInstance, FastifyReply } from "fastify";
import { StoredResponse } from "../types.js";
import { findSymbol } from "./fastify-routes.js";
import { type HeaderLine, lines, setLines } from "./headers.js";
import type { LateResponse } from "./late-response.js";
import { executionOf, sendResponse, timedOut } from "./node-exchange.js";

/** "Client closed request". Only hooks see it. */
export const CLIENT_GONE = new StoredResponse(499);
/** Hooks set these for a payload that is discarded. */
const PAYLOAD_HEADERS = ["content-encoding", "content-length", "content-type", "transfer-encoding"];
/** Replies whose `send` is wrapped, and where it is diverted after a timeout. */
const lateResponses = new WeakMap<FastifyReply, LateResponse | undefined>();
/** Replies whose wrapped `send` has been called. */
const answered = new WeakSet<FastifyReply>();

/**
 * Responds instead of the handler. The `onSend` hooks run, because they release what earlier hooks acquired, and may add headers. They
 * cannot change the response, as a stored one has already passed through them.
 */
export async function sendReply(reply: FastifyReply, response: StoredResponse): Promise<void> {
  const body = Buffer.from(response.body);
  reply.code(response.status);
  for (const [name, value] of response.headers) {
    reply.header(name, value);
  }
  await runOnSend(reply, isUtf8(body) ? body.toString() : body);
  // A timeout may have responded meanwhile.
  if (!reply.sent && !reply.raw.headersSent) {
    for (const name of PAYLOAD_HEADERS) {
      reply.removeHeader(name);
    }
    setLines(reply.raw, replyHeaders(reply));
    sendResponse(reply.raw, response);
  }
  reply.hijack();
}

/** Unlike `reply.send`, continues after an error: a hook that cannot parse its own output must not make the next one leak a connection. */
async function runOnSend(reply: FastifyReply, payload: string | Buffer): Promise<void> {
  const { request } = reply;
  for (const hook of onSendHooks(reply)) {
    await new Promise<void>((resolve, reject) => {
      hook(request, reply, payload, (error: unknown) => (error ? reject(error) : resolve()))?.then?.(resolve, reject);
    }).catch((err: unknown) => reply.log.warn({ err }, "onSend hook failed for an idempotency response"));
  }
}

export function replyHeaders(reply: FastifyReply): HeaderLine[] {
  return Object.entries(reply.getHeaders()).flatMap(([name, value]) => lines(name, value));
}

function onSendHooks({ request }: FastifyReply): ((...args: unknown[]) => PromiseLike<void> | undefined)[] {
  const contextKey = findSymbol(request, "fastify.context");
  const hooks = contextKey && Reflect.get(request, contextKey).onSend;
  if (hooks !== null && !Array.isArray(hooks)) {
    throw new Error("cannot find the onSend hooks in this version of Fastify: upgrade @claimlock/client");
  }
  return hooks ?? [];
}

/**
 * Ignores the hook that NestJS's adapter adds to every route, which only disables keep-alive during shutdown and can run twice. It is
 * anonymous, so it is recognised by its source. If that fails, it counts as the application's, and a late result is not stored.
 */
function hasApplicationOnSend(reply: FastifyReply): boolean {
  // A route's hooks are bound functions, which have no source.
  const hooksKey = findSymbol(reply.server, "fastify.hooks");
  const inherited: unknown[] = (hooksKey && Reflect.get(reply.server, hooksKey).onSend) ?? [];
  const fromNest = inherited.filter((hook) => String(hook).includes("this.closeConnectionOnShutdown("));
  return onSendHooks(reply).length > fromNest.length;
}

export function watchHandlerTimeout(fastify: FastifyInstance): void {
  fastify.addHook("onError", (_request, reply, error, done) => {
    if (error?.code === "FST_ERR_HANDLER_TIMEOUT") {
      replyTimedOut(reply);
    }
    done();
  });
}

/** Records a timeout, and lets the handler's later `send` be captured. */
export function replyTimedOut(reply: FastifyReply): void {
  const headers = reply.getHeaders();
  timedOut(reply.request.raw, (late) => {
    // They have run for the timeout's response, and may have ended a transaction.
    if (hasApplicationOnSend(reply)) {
      return;
    }
    for (const name of Object.keys(reply.getHeaders())) {
      reply.removeHeader(name);
    }
    reply.headers(headers);
    watchSend(reply);
    lateResponses.set(reply, late);
  });
}

/** Call it before the handler, because `reply.send(await work())` reads `send` before a timeout fires. */
export function watchSend(reply: FastifyReply): void {
  if (lateResponses.has(reply)) {
    return;
  }
  lateResponses.set(reply, undefined);
  const { send } = reply;
  let hasResult = false;
  reply.send = (payload) => {
    answered.add(reply);
    const late = lateResponses.get(reply);
    if (late === undefined) {
      return send.call(reply, payload);
    }
    // Error handlers have already run, and an async one may still return the reply.
    if (hasResult || payload instanceof Error || payload === reply) {
      return reply;
    }
    hasResult = true;
    late.resume();
    reopen(reply);
    // Fastify reads this again after each hook, and discards the payload of a reply that is sent.
    Object.defineProperty(reply, "sent", { configurable: true, get: () => late.isEnded });
    return send.call(reply, payload);
  };
}

/** Ends the claim of an async handler that returned no value, to which Fastify responds only if the client is connected. */
export function sendIfDisconnected(reply: FastifyReply): void {
  const { raw, socket } = reply.request;
  const execution = executionOf(raw);
  const isConnected = !raw.aborted && socket && !socket.destroyed;
  if (execution === undefined || isConnected || answered.has(reply) || reply.sent || reply.raw.headersSent) {
    return;
  }
  if (reply.statusCode === 200) {
    // The handler may have seen the disconnect and given up. As after a timeout, the key becomes uncertain.
    execution.timedOut();
    execution.onAbort(false);
  } else {
    reply.send();
  }
}

/**
 * After `handlerTimeout`, Fastify 5.12.10 discards a payload that passes through a hook, and every payload if a hook ran for the timeout's
 * response. No public API undoes that. If these symbols change, a late result is not stored.
 */
function reopen(reply: FastifyReply): void {
  const timerKey = findSymbol(reply.request, "fastify.request.timeoutTimer");
  const closedKey = findSymbol(reply, "fastify.reply.isRunningOnErrorHook");
  if (timerKey && closedKey && Reflect.get(reply.request, timerKey) === null) {
    Reflect.set(reply.request, timerKey, undefined);
    Reflect.set(reply, closedKey, false);
  }
}

/** Ends the wait for a handler that awaits an aborted reply, which Fastify 5.12.10 never resolves. */
export function watchAwait(reply: FastifyReply): void {
  const { then } = reply;
  // biome-ignore lint/suspicious/noThenProperty: a reply is already thenable.
  reply.then = (fulfilled, rejected) => {
    // `reply.sent` is false while a late result passes through hooks.
    if (reply.raw.writableEnded) {
      return fulfilled();
    }
    finished(reply.raw, () => {
      const execution = executionOf(reply.request.raw);
      if (!reply.sent && execution?.isOverrun) {
        execution.onAbort(true);
      }
    });
    then.call(reply, fulfilled, rejected);
  };
}
