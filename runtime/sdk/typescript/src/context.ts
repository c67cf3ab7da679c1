// Keeps the asynchronous context of one handler or task away from all others.

import type { AsyncLocalStorage } from "node:async_hooks";
import { builtin } from "#platform";
import type { Place } from "./protocol.js";

/** The event that a handler has, and the client in its context. */
interface HandlerScope {
  readonly event: Place;
  readonly client: object;
}

/** They are set on first use, because a program that only publishes may have no such module. */
let hooks: typeof import("node:async_hooks") | undefined;
let inHandler: AsyncLocalStorage<HandlerScope> | undefined;

/** Otherwise `enterWith` of an `AsyncLocalStorage` would change the context in which the library calls later handlers. */
export function inOwnContext<T>(work: () => T): T {
  hooks ??= builtin("node:async_hooks");
  return new hooks.AsyncResource("tidings").runInAsyncScope(work);
}

/** Calls a handler. Everything that it starts belongs to it. */
export function asHandler<T>(scope: HandlerScope, call: () => T): T {
  inHandler ??= new (builtin("node:async_hooks").AsyncLocalStorage)();
  return inHandler.run(scope, call);
}

/** Whether the running code belongs to a handler, whichever client that code uses. */
export function isInHandler(): boolean {
  return inHandler?.getStore() !== undefined;
}

/** The running handler's event, if this is the client in its context. */
export function eventHandledWith(client: object): Place | undefined {
  const scope = inHandler?.getStore();
  return scope?.client === client ? scope.event : undefined;
}
