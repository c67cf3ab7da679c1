// Keeps the asynchronous context of one handler or task away from all others.

import type { AsyncLocalStorage } from "node:async_hooks";
import { builtin } from "#platform";

/** They are set on first use, because a program that only publishes may have no such module. */
let hooks: typeof import("node:async_hooks") | undefined;
let inHandler: AsyncLocalStorage<true> | undefined;

/** Otherwise `enterWith` of an `AsyncLocalStorage` would change the context in which the library calls later handlers. */
export function inOwnContext<T>(work: () => T): T {
  hooks ??= builtin("node:async_hooks");
  return new hooks.AsyncResource("tidings").runInAsyncScope(work);
}

/** Calls a handler. Everything that it starts belongs to it. */
export function asHandler<T>(call: () => T): T {
  inHandler ??= new (builtin("node:async_hooks").AsyncLocalStorage)();
  return inHandler.run(true, call);
}

/** Whether the running code belongs to a handler, whichever client that code uses. */
export function isInHandler(): boolean {
  return inHandler?.getStore() === true;
}
