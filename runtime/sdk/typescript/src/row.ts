// One key within a run: what the node has delivered, and what the earlier events of the run have made of it.

import type { Outcome, StoredState } from "./protocol.js";
import type { Loaded, StateCodec } from "./state.js";
import { Writes } from "./writes.js";

/** What a successful call hands to the next call of its key, besides its outcome. */
export interface Handover {
  /** A copy of the new state that no handler has seen. */
  readonly state: Loaded | undefined;
  readonly writes: Writes | undefined;
}

export class Row {
  /** The changes of entries since the delivery. The store may have them or not, so they are laid over each read. */
  writes: Writes | undefined;
  /** The calls that have made these changes, or have appended to the history. Each advances the revision. */
  nChanges = 0;
  #stored: StoredState | undefined;
  #decoded: Loaded | undefined;

  constructor(private readonly delivered: StoredState | undefined) {
    this.#stored = delivered;
  }

  get revision(): string | undefined {
    return this.delivered?.revision;
  }

  /** The number of entries that a map had at the delivery. */
  sizeOf(map: string): number {
    const { maps = {} } = this.delivered ?? {};
    return Object.hasOwn(maps, map) ? maps[map]! : 0;
  }

  /** The state for one call. That call may change it and then fail, so no other call gets this copy. */
  takeState(codec: StateCodec): Loaded {
    const decoded = this.#decoded;
    this.#decoded = undefined;
    return decoded ?? codec.load(this.#stored);
  }

  /** Applies an ack that counts. */
  apply(codec: StateCodec | undefined, ack: Outcome, handover: Handover | undefined): void {
    if (ack.delete_state) this.#stored = undefined;
    if (codec && ack.state !== undefined)
      this.#stored = { version: codec.version, value: ack.state };
    this.#decoded = handover?.state;
    if (handover?.writes) (this.writes ??= new Writes()).append(handover.writes);
    if (handover?.writes || ack.history) this.nChanges += 1;
  }
}
