// The maps of a key in one handler call: its own writes lie over those of its run, and these over the store.

import { utf8Length } from "#platform";
import { ENTRY_NAME_BYTES_MAX, Entries, type MapReader, type Overlay } from "./entries.js";
import { DataError, Unstorable } from "./errors.js";
import type { MapType } from "./map.js";
import {
  type EntryPage,
  type EntrySelection,
  type StoredEntry,
  entriesRequest,
} from "./protocol.js";
import type { CallReader } from "./reader.js";
import type { Row } from "./row.js";
import type { UnknownField } from "./unknown-fields.js";
import type { Writes } from "./writes.js";

/**
 * One of the current key's maps. Writes are local and synchronous: they commit with the ack, and later reads see them
 * immediately. One call's writes, state and emitted events may total 1 MiB.
 *
 * If a read fails, the event is redelivered without using an attempt, even if the handler catches the error.
 */
export interface KeyMap<Name, Value> extends MapReader<Name, Value> {
  /**
   * Stores a copy of the value, so call it again after a change. If this call has read the entry, fields that its
   * schema does not declare are preserved.
   *
   * @throws {Fatal} if the value does not match its schema, or the name exceeds 1 KiB.
   */
  set(name: Name, value: Value): void;
  delete(name: Name): void;
  /** Deletes all entries. This counts as one write, regardless of the map's size. */
  clear(): void;
}

/** The call, as its maps see it. */
export interface MapOwner {
  readonly key: string;
  readonly row: Row;
  readonly reader: CallReader;
  /** The writes so far. */
  writes(): Writes | undefined;
  openWrites(): Writes;
  noteUnknown(unknown: readonly UnknownField[]): void;
}

export class CallMap<Name, Value> extends Entries<Name, Value> implements KeyMap<Name, Value> {
  readonly #owner: MapOwner;
  /** The unknown fields of the entries that the call has read, by name. */
  readonly #unknown = new Map<string, readonly UnknownField[]>();

  constructor(type: MapType<Name, Value>, owner: MapOwner) {
    super(type);
    this.#owner = owner;
  }

  set(name: Name, value: Value): void {
    const { codec } = this.type;
    if (!this.#owner.openWrites().claimVersion(this.type.name, codec.version))
      throw new Unstorable(`one call has set entries of two versions in the map ${this.type.name}`);
    this.#write(name, (text) => ({
      name: text,
      version: codec.version,
      value: codec.encode(value, this.#unknown.get(text) ?? []),
    }));
  }

  delete(name: Name): void {
    this.#write(name, (text) => void this.#unknown.delete(text));
  }

  clear(): void {
    this.forgetReads();
    this.#owner.openWrites().clear(this.type.name);
  }

  /** A new entry with the name of a deleted one does not inherit its fields. */
  forgetReads(): void {
    this.#unknown.clear();
  }

  protected overlay(): Overlay {
    const map = this.type.name;
    const { row } = this.#owner;
    const own = this.#owner.writes();
    const visible = own?.hides(map) ? [own] : [row.writes, own];
    return {
      layers: visible.flatMap((writes) => writes?.layerOf(map) ?? []),
      nStored: visible.some((writes) => writes?.hides(map)) ? 0 : row.sizeOf(map),
    };
  }

  protected read(selection: EntrySelection): Promise<EntryPage> {
    const { key, row, reader } = this.#owner;
    const expected = { revision: row.revision, changes: row.nChanges };
    return reader.read(
      entriesRequest(reader.service, { key, map: this.type.name, ...selection, ...expected }),
    );
  }

  protected decode({ name, version, value }: StoredEntry): [Name, Value] {
    try {
      const { state, unknown } = this.type.codec.decode(version, value);
      if (unknown.length > 0) {
        this.#unknown.set(name, unknown);
        this.#owner.noteUnknown(unknown);
      }
      return [this.type.decodeName(name), state];
    } catch (cause) {
      const message = `cannot read the entry ${JSON.stringify(name)} of the map ${this.type.name}`;
      throw this.#owner.reader.fail("unreadable_state", message, cause);
    }
  }

  #write(name: Name, entryOf: (text: string) => StoredEntry | undefined): void {
    try {
      const text = this.type.encodeName(name);
      const nBytes = utf8Length(text);
      if (nBytes > ENTRY_NAME_BYTES_MAX)
        throw new DataError(`its name has ${nBytes} bytes; the limit is ${ENTRY_NAME_BYTES_MAX}`);
      const entry = entryOf(text);
      this.#owner.openWrites().set(this.type.name, text, entry);
    } catch (cause) {
      throw new Unstorable(`cannot store an entry of the map ${this.type.name}`, { cause });
    }
  }
}
