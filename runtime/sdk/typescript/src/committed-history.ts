// A key's history as a client reads it.

import { limitOf } from "./entries.js";
import type { Change, HistoryType } from "./history.js";
import {
  type ChangePage,
  PAGE_ITEMS_MAX,
  type PastState,
  type StoredState,
  queryOf,
  route,
} from "./protocol.js";
import type { Update } from "./update.js";
import type { WatchOptions } from "./watcher.js";

/** Selects consecutive changes by their numbers. */
export interface ChangeRange {
  /** The exclusive lower bound. */
  after?: number | undefined;
  /** The exclusive upper bound. */
  before?: number | undefined;
  /** Returns the newest change first. */
  reverse?: boolean | undefined;
  /** The maximum number of changes to return. Default: all. */
  limit?: number | undefined;
}

/** The committed changes of one key. */
export interface CommittedHistory<Value, State> {
  /** Returns consecutive changes. Reading more than 1,000 changes or 256 KiB takes several requests. */
  range(range?: ChangeRange): Promise<Change<Value>[]>;
  /**
   * Returns the state that was committed together with a change, or `undefined` if the key had none.
   *
   * @throws {RequestError} with status 404 if the history does not have that change.
   */
  stateAt(number: number): Promise<State | undefined>;
  /**
   * Yields the current state, unless `after` is set, and then each change once and in order. Whenever it has caught
   * up, it also yields the state if that has changed. It reconnects and ends like `Client.watch`.
   *
   * ```ts
   * for await (const update of bids.watch({ after: lastEventId, signal })) response.write(toSse(update));
   * ```
   */
  watch(options?: WatchOptions): AsyncIterableIterator<Update<State, Value>>;
}

interface Source<Value, State> {
  readonly service: string;
  readonly key: string;
  get<T>(path: string): Promise<T>;
  decodeState(stored: StoredState): State;
  watch(options: WatchOptions): AsyncIterableIterator<Update<State, Value>>;
}

export class ClientHistory<Value, State> implements CommittedHistory<Value, State> {
  readonly #type: HistoryType<Value>;
  readonly #source: Source<Value, State>;
  readonly #path: string;

  constructor(type: HistoryType<Value>, source: Source<Value, State>) {
    this.#type = type;
    this.#source = source;
    this.#path = route`/v1/services/${source.service}/state/history`;
  }

  async range(range: ChangeRange = {}): Promise<Change<Value>[]> {
    const { after, before, reverse } = range;
    const nWanted = limitOf(range);
    const query = { key: this.#source.key, after, before, reverse };
    const changes: Change<Value>[] = [];
    while (changes.length < nWanted) {
      const limit = Math.min(nWanted - changes.length, PAGE_ITEMS_MAX);
      const page = await this.#source.get<ChangePage>(this.#path + queryOf({ ...query, limit }));
      changes.push(...page.changes.map((change) => this.#type.decode(change)));
      if (!page.more) break;
      query[reverse ? "before" : "after"] = changes.at(-1)!.number;
    }
    return changes;
  }

  async stateAt(number: number): Promise<State | undefined> {
    const path = this.#path + route`/${number}?key=${this.#source.key}`;
    const { state } = await this.#source.get<PastState>(path);
    return state && this.#source.decodeState(state);
  }

  watch(options: WatchOptions = {}): AsyncIterableIterator<Update<State, Value>> {
    return this.#source.watch(options);
  }
}
