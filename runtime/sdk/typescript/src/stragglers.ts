// A straggler is a handler that runs on after its cancellation, and holds up its key meanwhile.

import { clearTimeout, setTimeout } from "node:timers";
import type { LeasedEvent, Outcome } from "./protocol.js";

/** A promise may never settle, so its key goes on after this time. */
const HOLD_MS_MAX = 60_000;
/** With this many more stragglers than workers, all events wait. */
const SURPLUS_MAX = 256;
const RETRY_DELAY_MS = 1_000;

export class Stragglers {
  /** The keys of each straggler. */
  readonly #holds = new Set<Set<string>>();

  constructor(private readonly nWorkers: number) {}

  add(events: readonly LeasedEvent[], work: Promise<unknown>): void {
    const keys = new Set(events.map(keyOf));
    const end = () => {
      clearTimeout(timer);
      this.#holds.delete(keys);
    };
    const timer = setTimeout(end, HOLD_MS_MAX).unref();
    this.#holds.add(keys);
    work.then(end, end);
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
