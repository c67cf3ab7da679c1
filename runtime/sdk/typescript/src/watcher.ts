// Watches one key with long polls. It polls only while its consumer waits, so it holds at most one page of updates.

import { RequestError, describe, isOutage } from "./errors.js";
import { PATIENCE_MS } from "./link.js";
import { type RawUpdate, type UpdatePage, queryOf } from "./protocol.js";
import { sleep } from "./time.js";
import type { Transport } from "./transport.js";
import type { WatchPool } from "./watch-pool.js";

/** How long a node holds a poll that has no updates. */
const WAIT_MS = 5_000;
/** A failover takes fewer attempts than this, and is not worth a warning. */
const FAILURES_BEFORE_WARNING = 10;

export interface WatchOptions {
  /**
   * Resumes after an update's or a change's `position`, or after a change's number. If it is missing or empty, as
   * `Last-Event-ID` is on a first visit, the first update is the current state.
   */
  after?: string | number | null | undefined;
  /** Ends the loop, without an error. */
  signal?: AbortSignal | undefined;
}

export interface WatchSource<Update> {
  readonly pool: WatchPool;
  /** The route of a poll. */
  readonly path: string;
  readonly query: { key: string; only_state: boolean };
  beforeRead(): Promise<void>;
  /** `undefined` skips the update. */
  decode(update: RawUpdate): Update | undefined;
}

export class Watcher<Update> implements AsyncIterableIterator<Update> {
  readonly #stop = new AbortController();
  readonly #updates: AsyncGenerator<Update, undefined>;

  constructor(
    options: WatchOptions,
    private readonly source: WatchSource<Update>,
  ) {
    this.#updates = this.#run(options);
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  next(): Promise<IteratorResult<Update>> {
    return this.#updates.next();
  }

  /** A stream cancels its source during a pending `next`. A bare generator would only notice at the next update. */
  return(): Promise<IteratorResult<Update>> {
    this.#stop.abort();
    return this.#updates.return(undefined);
  }

  async *#run({ after, signal }: WatchOptions): AsyncGenerator<Update, undefined> {
    if (signal?.aborted || this.#stop.signal.aborted) return;
    const stop = () => this.#stop.abort();
    signal?.addEventListener("abort", stop);
    try {
      yield* this.#follow(this.source.pool.join(this.#stop), String(after ?? "") || undefined);
    } finally {
      signal?.removeEventListener("abort", stop);
      stop();
    }
  }

  async *#follow(transport: Transport, after: string | undefined): AsyncGenerator<Update> {
    const { signal } = this.#stop;
    await this.source.beforeRead();
    while (!signal.aborted) {
      for (const raw of await this.#poll(transport, after)) {
        if (signal.aborted) return;
        after = raw.position;
        const update = this.source.decode(raw);
        if (update) yield update;
      }
    }
  }

  /** Outlasts any outage. Returns nothing once the watcher is stopped. */
  async #poll(transport: Transport, after: string | undefined): Promise<RawUpdate[]> {
    const { signal } = this.#stop;
    const path = this.source.path + queryOf({ ...this.source.query, after });
    const request = { method: "GET", path, signal } as const;
    for (let nFailures = 1; ; nFailures++) {
      try {
        return (await transport.sendOnce<UpdatePage>(request, WAIT_MS + PATIENCE_MS)).updates;
      } catch (error) {
        if (signal.aborted) return [];
        if (!(error instanceof RequestError && isOutage(error))) throw error;
        if (nFailures === FAILURES_BEFORE_WARNING)
          transport.warn([`watchers get no updates, and keep trying: ${describe(error)}`]);
        await sleep(transport.pauseMs(error, nFailures), signal);
      }
    }
  }
}
