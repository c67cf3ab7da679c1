// Tells whether user code has checked a signal after its abort, and so may have returned with its work half done.
//
// Passing a signal on proves nothing: `fetch` and database drivers throw if they are cut short.

const seen = new WeakSet<AbortSignal>();

/** Makes the signal note when `aborted` is read as true. The library itself uses `isAborted`. */
export function watched(signal: AbortSignal): AbortSignal {
  if (Object.hasOwn(signal, "aborted")) return signal;
  return Object.defineProperty(signal, "aborted", {
    get(): boolean {
      if (isAborted(signal)) seen.add(signal);
      return isAborted(signal);
    },
  });
}

export function isAborted(signal: AbortSignal | undefined): boolean {
  return signal !== undefined && Reflect.get(AbortSignal.prototype, "aborted", signal);
}

export function wasAbortSeen(signal: AbortSignal | undefined): boolean {
  return signal !== undefined && seen.has(signal);
}
