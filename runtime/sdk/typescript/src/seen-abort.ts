// Tells whether user code has learned of a signal's abort, and so may have returned with its work half done.

/** `fetch` leaves its listener behind when it ends, and throws if it is cut short. Only the call stack identifies it. */
const FETCH_FRAME = /\bundici\b/;

interface Watch {
  wasChecked: boolean;
  /** It no longer changes after the abort. */
  readonly listeners: Set<unknown>;
}

const watches = new WeakMap<AbortSignal, Watch>();

/** Makes the signal note its listeners, and when `aborted` is read as true. The library itself uses `isAborted`. */
export function watched(signal: AbortSignal): AbortSignal {
  if (watches.has(signal)) return signal;
  const watch: Watch = { wasChecked: false, listeners: new Set() };
  watches.set(signal, watch);
  const add = signal.addEventListener.bind(signal);
  const remove = signal.removeEventListener.bind(signal);
  return Object.defineProperties(signal, {
    aborted: { get: (): boolean => (watch.wasChecked = isAborted(signal)) },
    addEventListener: {
      value(...args: Parameters<typeof add>): void {
        if (!isAborted(signal) && !FETCH_FRAME.test(new Error().stack ?? ""))
          watch.listeners.add(args[1]);
        add(...args);
      },
    },
    removeEventListener: {
      value(...args: Parameters<typeof remove>): void {
        if (!isAborted(signal)) watch.listeners.delete(args[1]);
        remove(...args);
      },
    },
  });
}

export function isAborted(signal: AbortSignal | undefined): boolean {
  return signal !== undefined && Reflect.get(AbortSignal.prototype, "aborted", signal);
}

/** Whether a watched signal was found aborted, or had a listener when it was aborted. */
export function wasAbortSeen(signal: AbortSignal | undefined): boolean {
  const watch = signal && watches.get(signal);
  return isAborted(signal) && watch !== undefined && (watch.wasChecked || watch.listeners.size > 0);
}
