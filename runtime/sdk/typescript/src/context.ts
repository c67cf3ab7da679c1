// Keeps the asynchronous context of one handler or task away from all others.

import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";

const inHandler = new AsyncLocalStorage<true>();

/** Otherwise `enterWith` of an `AsyncLocalStorage` would change the context in which the library calls later handlers. */
export function inOwnContext<T>(work: () => T): T {
  return new AsyncResource("tidings").runInAsyncScope(work);
}

/** Calls a handler. Everything that it starts belongs to it. */
export function asHandler<T>(call: () => T): T {
  return inHandler.run(true, call);
}

/** Whether the running code belongs to a handler, whichever client that code uses. */
export function isInHandler(): boolean {
  return inHandler.getStore() === true;
}
