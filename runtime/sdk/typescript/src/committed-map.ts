// A map of a key as a client reads it: with everything that was committed before each read.

import { Entries, type MapReader, type Overlay, isEmpty, limitOf } from "./entries.js";
import type { MapType, Range } from "./map.js";
import {
  type EntryPage,
  type EntrySelection,
  PAGE_ITEMS_MAX,
  type StoredEntry,
  type StoredState,
} from "./protocol.js";

/** The committed entries in one key's map. Reading more than 1,000 entries or 256 KiB takes several requests. */
export interface CommittedMap<Name, Value, State> extends MapReader<Name, Value> {
  /** Reads the key's state and one page of a range as a consistent snapshot. */
  snapshot(range?: Range<Name>): Promise<Snapshot<Name, Value, State>>;
}

export interface Snapshot<Name, Value, State> {
  /** `undefined` if the key has no state. */
  state: State | undefined;
  /** At most 1,000 entries, and about 256 KiB. */
  entries: [name: Name, value: Value][];
  /** Whether the range continues after these entries. */
  hasMore: boolean;
  /** The total number of entries in the map. */
  size: number;
}

interface Source<State> {
  read(selection: EntrySelection & { with_state?: true }): Promise<EntryPage>;
  decodeState(stored: StoredState): State;
}

export class ClientMap<Name, Value, State>
  extends Entries<Name, Value>
  implements CommittedMap<Name, Value, State>
{
  readonly #source: Source<State>;

  constructor(type: MapType<Name, Value>, source: Source<State>) {
    super(type);
    this.#source = source;
  }

  async snapshot(range: Range<Name> = {}): Promise<Snapshot<Name, Value, State>> {
    const bounds = this.type.boundsOf(range);
    const limit = Math.min(limitOf(range), PAGE_ITEMS_MAX);
    const selection = isEmpty(bounds)
      ? { limit: 0 }
      : { ...bounds, reverse: range.reverse ?? false, limit: Math.max(limit, 1) };
    const page = await this.#source.read({ ...selection, with_state: true });
    return {
      state: page.state ? this.#source.decodeState(page.state) : undefined,
      entries: page.entries.slice(0, limit).map((entry) => this.decode(entry)),
      hasMore: !isEmpty(bounds) && (page.more || page.entries.length > limit),
      size: page.count,
    };
  }

  protected overlay(): Overlay {
    return { layers: [], nStored: undefined };
  }

  protected read(selection: EntrySelection): Promise<EntryPage> {
    return this.#source.read(selection);
  }

  protected decode({ name, version, value }: StoredEntry): [Name, Value] {
    return [this.type.decodeName(name), this.type.codec.decode(version, value).state];
  }
}
