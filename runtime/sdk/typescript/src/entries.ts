// Reads the entries of one map of one key in pages, and lays uncommitted writes over them.

import { utf8Length } from "#platform";
import { compareUtf8, successor } from "./key.js";
import type { Bounds, MapType, Range } from "./map.js";
import {
  type EntryPage,
  type EntrySelection,
  PAGE_ITEMS_MAX,
  type StoredEntry,
} from "./protocol.js";
import type { Layer } from "./writes.js";

export const ENTRY_NAME_BYTES_MAX = 1024;

/** The entries in one key's map. Each value is a copy. */
export interface MapReader<Name, Value> {
  get(name: Name): Promise<Value | undefined>;
  /** Returns the value for each name. One request reads up to 1,000 names. */
  getAll(names: Iterable<Name>): Promise<(Value | undefined)[]>;
  /** Returns consecutive entries, sorted by name. */
  range(range?: Range<Name>): Promise<[name: Name, value: Value][]>;
  /** The number of entries. */
  size(): Promise<number>;
}

/** The writes that a reader sees, whether the store has them or not. */
export interface Overlay {
  /** The oldest first. */
  readonly layers: readonly Layer[];
  /** The number of entries under the layers, if it is known. With 0, nothing is read. */
  readonly nStored: number | undefined;
}

/** Each method takes the overlay before it waits, so that it sees the writes that came before its call. */
export abstract class Entries<Name, Value> implements MapReader<Name, Value> {
  /**
   * For each range, the last name that a read can skip, because writes hide all stored entries up to it. Draining a
   * map then never fetches them again.
   */
  readonly #skips = new Map<string, string>();

  constructor(protected readonly type: MapType<Name, Value>) {}

  protected abstract overlay(): Overlay;
  protected abstract read(selection: EntrySelection): Promise<EntryPage>;
  protected abstract decode(entry: StoredEntry): [Name, Value];

  async get(name: Name): Promise<Value | undefined> {
    return (await this.getAll([name]))[0];
  }

  async getAll(names: Iterable<Name>): Promise<(Value | undefined)[]> {
    const texts = Array.from(names, (name) => this.type.encodeName(name));
    const { layers, nStored } = this.overlay();
    const found: Layer = new Map();
    const missing = new Set<string>();
    for (const text of texts) {
      const layer = layers.findLast((layer) => layer.has(text));
      if (layer) found.set(text, layer.get(text));
      else if (nStored !== 0 && utf8Length(text) <= ENTRY_NAME_BYTES_MAX) missing.add(text);
    }
    for (const page of await this.#readNames([...missing]))
      for (const entry of page.entries) found.set(entry.name, entry);
    return texts.map((text) => {
      const entry = found.get(text);
      return entry && this.decode(entry)[1];
    });
  }

  async range(range: Range<Name> = {}): Promise<[Name, Value][]> {
    const { reverse = false } = range;
    const limit = limitOf(range);
    const bounds = this.type.boundsOf(range);
    const { layers, nStored } = this.overlay();
    if (nStored === 0 && layers.length === 0) return [];
    const written = merge(layers);
    const inserted = present(written).filter(({ name }) => isWithin(name, bounds));
    const stored: StoredEntry[] = [];
    const continueAfter = (name: string) => {
      if (reverse) bounds.to = name;
      else bounds.from = successor(name);
    };
    const rangeId = JSON.stringify([bounds, reverse]);
    const skip = this.#skips.get(rangeId);
    if (skip !== undefined) continueAfter(skip);
    // Each written name may hide a stored entry. After a skip, usually only the previous read's entries are hidden.
    let nHidden =
      skip === undefined
        ? [...written.keys()].filter((name) => isWithin(name, bounds)).length
        : limit;
    let hasMore = nStored !== 0 && !isEmpty(bounds);
    while (hasMore && stored.length < limit) {
      const pageLimit = Math.min(limit - stored.length + nHidden, PAGE_ITEMS_MAX);
      const { entries, more } = await this.read({ ...bounds, reverse, limit: pageLimit });
      for (const entry of entries) {
        if (!written.has(entry.name)) stored.push(entry);
        else if (stored.length === 0) this.#skips.set(rangeId, entry.name);
      }
      const last = entries.at(-1);
      if (!last) break;
      continueAfter(last.name);
      nHidden *= 2;
      hasMore = more && !isEmpty(bounds);
    }
    return [...stored, ...inserted]
      .sort((left, right) => compareUtf8(left.name, right.name) * (reverse ? -1 : 1))
      .slice(0, limit)
      .map((entry) => this.decode(entry));
  }

  async size(): Promise<number> {
    const { layers, nStored } = this.overlay();
    const written = merge(layers);
    if (written.size === 0) return nStored ?? (await this.read({ limit: 1 })).count;
    const nSet = present(written).length;
    if (nStored === 0) return nSet;
    for (;;) {
      const pages = await this.#readNames([...written.keys()]);
      const { count, revision } = pages[0]!;
      // An earlier event of the run may commit between two pages, but each does so only once.
      if (pages.every((page) => page.revision === revision))
        return count - pages.flatMap((page) => page.entries).length + nSet;
    }
  }

  async #readNames(names: readonly string[]): Promise<EntryPage[]> {
    const pages: EntryPage[] = [];
    for (let next = 0; next < names.length;) {
      const wanted = names.slice(next, next + PAGE_ITEMS_MAX);
      const page = await this.read({ names: wanted });
      const last = page.more && page.entries.at(-1);
      next += last ? wanted.indexOf(last.name) + 1 : wanted.length;
      pages.push(page);
    }
    return pages;
  }
}

export function limitOf({ limit = Infinity }: { limit?: number | undefined }): number {
  if (limit >= 0 && (Number.isInteger(limit) || limit === Infinity)) return limit;
  throw new RangeError(`the limit ${limit} is not a whole number`);
}

export function isEmpty({ from, to }: Bounds): boolean {
  return to !== undefined && compareUtf8(from, to) >= 0;
}

function isWithin(name: string, { from, to }: Bounds): boolean {
  return compareUtf8(name, from) >= 0 && (to === undefined || compareUtf8(name, to) < 0);
}

/** The latest write of each name. */
function merge(layers: readonly Layer[]): Layer {
  const merged: Layer = new Map();
  for (const layer of layers) layer.forEach((entry, name) => merged.set(name, entry));
  return merged;
}

function present(layer: Layer): StoredEntry[] {
  return [...layer.values()].filter((entry) => entry !== undefined);
}
