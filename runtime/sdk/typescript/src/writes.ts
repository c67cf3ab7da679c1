// The changes of the entries of one key, by one call or by consecutive calls.

import type { Json } from "./json.js";
import type { MapChange, StoredEntry } from "./protocol.js";

/** The new entry of each name. `undefined` removes the entry. */
export type Layer = Map<string, StoredEntry | undefined>;

interface MapWrites {
  /** Whether the map is emptied first. */
  readonly clears: boolean;
  readonly entries: Layer;
}

export class Writes {
  /** Whether all maps are emptied first. */
  #clearsAll = false;
  readonly #maps = new Map<string, MapWrites>();
  #versions: Map<string, number> | undefined;

  /** Whether a call can set entries of this version in a map. An ack has only one version for each map. */
  claimVersion(map: string, version: number): boolean {
    const versions = (this.#versions ??= new Map());
    if (!versions.has(map)) versions.set(map, version);
    return versions.get(map) === version;
  }

  set(map: string, name: string, entry: StoredEntry | undefined): void {
    if (!this.#maps.has(map)) this.#maps.set(map, { clears: false, entries: new Map() });
    this.#maps.get(map)!.entries.set(name, entry);
  }

  clear(map: string): void {
    this.#maps.set(map, { clears: true, entries: new Map() });
  }

  clearAll(): void {
    this.#clearsAll = true;
    this.#maps.clear();
  }

  layerOf(map: string): Layer | undefined {
    return this.#maps.get(map)?.entries;
  }

  /** Whether the earlier entries of this map no longer count. */
  hides(map: string): boolean {
    return this.#clearsAll || this.#maps.get(map)?.clears === true;
  }

  /** Adds the changes of a later call. */
  append(later: Writes): void {
    if (later.#clearsAll) this.clearAll();
    for (const [map, { clears, entries }] of later.#maps) {
      if (clears) this.clear(map);
      for (const [name, entry] of entries) this.set(map, name, entry);
    }
  }

  /** The field `maps` of an ack. `Object.fromEntries` keeps `__proto__` an ordinary name. */
  encode(): Record<string, MapChange> | undefined {
    if (this.#maps.size === 0) return undefined;
    return Object.fromEntries(Array.from(this.#maps, ([map, writes]) => [map, changeOf(writes)]));
  }
}

function changeOf({ clears, entries }: MapWrites): MapChange {
  const set: [string, Json][] = [];
  const remove: string[] = [];
  let version = 1;
  for (const [name, entry] of entries) {
    if (entry) {
      set.push([name, entry.value]);
      version = entry.version;
    } else {
      remove.push(name);
    }
  }
  return { clear: clears, version, set: Object.fromEntries(set), remove };
}
