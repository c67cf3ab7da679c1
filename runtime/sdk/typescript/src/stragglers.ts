// A straggler is a handler that runs on after its cancellation, and holds up its key meanwhile.
//
// After a timeout, its lease keeps the event open, so that no process gets the key, and its success still counts. After
// the loss of a lease, only this process can postpone the key.

import { clearTimeout, setTimeout } from "#platform";
import type { LeasedEvent, Outcome } from "./protocol.js";

/** A promise may never settle, so its key goes on after this time. */
export const HOLD_MS_MAX = 600_000;
/** With this many more stragglers than workers, all events wait. */
const SURPLUS_MAX = 256;
const RETRY_DELAY_MS = 1_000;

export class Stragglers {
  /** The keys of each straggler. */
  readonly #holds = new Set<Set<string>>();
  readonly #endings = new WeakMap<LeasedEvent, Promise<void>>();

  constructor(private readonly nWorkers: number) {}

  add(events: readonly LeasedEvent[], work: Promise<unknown>): void {
    const keys = new Set(events.map(keyOf));
    const ending = Promise.withResolvers<void>();
    for (const event of events) this.#endings.set(event, ending.promise);
    const end = () => {
      ending.resolve();
      clearTimeout(timer);
      this.#holds.delete(keys);
    };
    const timer = setTimeout(end, HOLD_MS_MAX).unref();
    this.#holds.add(keys);
    work.then(end, end);
  }

  /** Resolves when the cancelled handler of an event no longer holds up its key. */
  endingOf(event: LeasedEvent): Promise<void> | undefined {
    return this.#endings.get(event);
  }

  /** The outcome of an event that must wait. A reaction to a dead letter has only one try. */
  postpone(event: LeasedEvent): Outcome | undefined {
    const { size } = this.#holds;
    if (size === 0 || event.given_up) return undefined;
    if (size >= this.nWorkers + SURPLUS_MAX)
      return wait(`${size} cancelled handlers are still running`);
    for (const keys of this.#holds) {
      if (keys.has(keyOf(event))) return wait("a cancelled handler of this key is still running");
    }
    return undefined;
  }
}

function wait(reason: string): Outcome {
  const error = `${reason}; a handler must end when cx.signal is aborted`;
  return { outcome: "retry", error, delay_ms: RETRY_DELAY_MS };
}

/** An event without a key waits only for its own earlier attempt. */
function keyOf({ key, id }: LeasedEvent): string {
  return key || id;
}
