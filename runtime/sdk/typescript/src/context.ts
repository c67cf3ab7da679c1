// Keeps the asynchronous context of one handler or task away from all others.

import { AsyncResource } from "node:async_hooks";

/** Otherwise `enterWith` of an `AsyncLocalStorage` would change the context in which the library calls later handlers. */
export function inOwnContext<T>(work: () => T): T {
  return new AsyncResource("tidings").runInAsyncScope(work);
}
