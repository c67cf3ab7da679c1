// Decides what a handler sees next, so that a replay sees its steps finish in the same order as the first attempt.
//
// It acts only when the handler is idle, and then does the first of these that it can:
//
//   1. Release the oldest inline result. These belong to operations that the handler treats as instant, such as
//      `wf.now`, so an unfinished one holds up everything else.
//   2. Release the earliest-finished recorded step that the handler has called.
//   3. Begin the new calls. So the loser of a replayed race is not called, unless the handler goes on beside it.
//   4. Release the live step that ended first, once it is committed.

import { whenIdle } from "./time.js";

/** A result's place in the order. */
export interface Place {
  /** Set once the result is ready. */
  release: (() => void) | undefined;
}

export class Gate {
  /** Whether the handler has not been idle since the last release or {@link wake}. */
  isAwake = false;
  readonly #inline: Place[] = [];
  /** The earliest is last, once they are sorted. */
  readonly #replayed: { order: number; release(): void }[] = [];
  readonly #starts = new Set<{ isDue(): boolean; start(): void }>();
  readonly #live: Place[] = [];
  #isSorted = true;
  #isReviewDue = false;

  /** `onRest` runs whenever the handler is idle, and the gate has nothing for it. */
  constructor(private readonly onRest: () => void) {}

  reserve(kind: "inline" | "live"): Place {
    const place = { release: undefined };
    (kind === "inline" ? this.#inline : this.#live).push(place);
    return place;
  }

  fill(place: Place, release: () => void): void {
    place.release = release;
    this.reviewSoon();
  }

  /** Gives up a place whose result will never be ready. */
  vacate(place: Place): void {
    for (const queue of [this.#inline, this.#live]) {
      const index = queue.indexOf(place);
      if (index >= 0) queue.splice(index, 1);
    }
    this.reviewSoon();
  }

  replay(order: number, release: () => void): void {
    this.#isSorted = this.#replayed.push({ order, release }) === 1;
    this.reviewSoon();
  }

  /** Resolves at the first chance to begin a call at which `isDue` agrees. */
  whenDue(isDue: () => boolean): Promise<void> {
    this.reviewSoon();
    return new Promise((start) => this.#starts.add({ isDue, start }));
  }

  /** Notes that handler code is running. */
  wake(): void {
    this.isAwake = true;
    this.reviewSoon();
  }

  reviewSoon(): void {
    if (this.#isReviewDue) return;
    this.#isReviewDue = true;
    whenIdle(this.#review);
  }

  readonly #review = (): void => {
    this.#isReviewDue = false;
    this.isAwake = false;
    if (!this.#advance()) this.onRest();
  };

  #advance(): boolean {
    if (this.#inline.length > 0) return this.#releaseFirst(this.#inline);
    if (this.#replayed.length > 0) {
      if (!this.#isSorted) this.#replayed.sort((a, b) => b.order - a.order);
      this.#isSorted = true;
      this.wake();
      this.#replayed.pop()!.release();
      return true;
    }
    const nStarts = this.#starts.size;
    for (const one of this.#starts) if (one.isDue() && this.#starts.delete(one)) one.start();
    if (this.#starts.size === nStarts) return this.#releaseFirst(this.#live);
    this.reviewSoon();
    return true;
  }

  #releaseFirst(queue: Place[]): boolean {
    const release = queue[0]?.release;
    if (!release) return false;
    queue.shift();
    this.wake();
    release();
    return true;
  }
}
