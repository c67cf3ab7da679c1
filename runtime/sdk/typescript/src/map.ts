// Map types: the sorted collections that a key has beside its state, and the texts of their names.

import { utf8Length } from "#platform";
import { DataError, PlanError } from "./errors.js";
import { compareUtf8, endOfPrefix, joinKey, prefixText, splitKey, successor } from "./key.js";
import { isReserved } from "./protocol.js";
import type { Output, Schema } from "./schema.js";
import { Codec } from "./state.js";

export const MAP_NAME_BYTES_MAX = 64;
/** An integer in a name has this many digits, so that numbers sort as their texts do. */
const INTEGER_DIGITS = 20;
const INTEGER_END = 2n ** 64n;

interface PartTypes {
  string: string;
  integer: number;
  bigint: bigint;
}
type PartKind = keyof PartTypes;
type NameKind = PartKind | readonly [PartKind, PartKind, ...PartKind[]];
type NameOf<Kind> = Kind extends PartKind
  ? PartTypes[Kind]
  : { readonly [Index in keyof Kind]: PartTypes[Kind[Index] & PartKind] };

/** The first parts of a name that has several. */
type Leading<Name> = Name extends readonly [infer First, ...infer Middle, unknown]
  ? readonly [First, ...Middle] | Leading<readonly [First, ...Middle]>
  : never;

/** The second argument of {@link map}. */
export interface MapOptions<Kind extends NameKind, Value extends Schema> {
  /**
   * The entry name type: `"string"`, `"integer"`, `"bigint"`, or a list of these for a tuple. Strings sort by their
   * UTF-8 bytes, and numbers, which cannot be negative, by value. Default: `"string"`.
   */
  name?: Kind;
  /** The schema of one entry, which is limited to 256 KiB as JSON. The same rules apply as for state. */
  value: Value;
  /** Increment it when you rename, remove or convert a field of the value. Default: 1. */
  version?: number;
  /** Migrates JSON from an older version when an entry is read. Default: it is decoded with the current schema. */
  upgrade?: (version: number, json: unknown) => NoInfer<Output<Value>>;
}

/** Selects consecutive entries. All conditions must hold. */
export interface Range<Name> {
  /** The inclusive lower bound. */
  from?: Name | Leading<Name> | undefined;
  /** The exclusive lower bound. Pass a page's last name to fetch the next page. */
  after?: Name | undefined;
  /** The exclusive upper bound. */
  to?: Name | Leading<Name> | undefined;
  /** A string prefix, or the leading parts of a tuple. */
  prefix?: (Name extends string ? string : Leading<Name>) | undefined;
  /** Returns the entries in descending order. */
  reverse?: boolean | undefined;
  /** The maximum number of entries to return. Default: all. */
  limit?: number | undefined;
}

/** The texts from `from` up to, but without, `to`. */
export interface Bounds {
  from: string;
  to: string | undefined;
}

/** A map that each key of a service can have. Created by {@link map}. Everything except `name` is internal. */
export class MapType<Name = unknown, Value = unknown> {
  constructor(
    readonly name: string,
    private readonly kind: NameKind,
    readonly codec: Codec<Value>,
  ) {}

  encodeName(name: Name): string {
    const { kind } = this;
    if (typeof kind === "string") return this.#encodePart(kind, name);
    const parts = this.#encodeParts(kind, name);
    if (parts.length < kind.length) throw this.#wrongName(`${kind.length} parts`);
    return joinKey(parts);
  }

  decodeName(text: string): Name {
    const { kind } = this;
    if (typeof kind === "string") return this.#decodePart(kind, text) as Name;
    const parts = splitKey(text);
    if (parts.length !== kind.length) throw this.#wrongName(`${kind.length} parts`);
    return kind.map((one, index) => this.#decodePart(one, parts[index]!)) as Name;
  }

  boundsOf({ from, after, to, prefix }: Range<Name>): Bounds {
    const lower = [""];
    const upper: string[] = [];
    if (from !== undefined) lower.push(this.#encodeBound(from, joinKey));
    if (after !== undefined) lower.push(successor(this.encodeName(after)));
    if (to !== undefined) upper.push(this.#encodeBound(to, joinKey));
    if (prefix !== undefined) {
      const start = this.#encodeBound(prefix, prefixText);
      const end = endOfPrefix(start);
      lower.push(start);
      if (end !== undefined) upper.push(end);
    }
    return { from: lower.sort(compareUtf8).at(-1)!, to: upper.sort(compareUtf8)[0] };
  }

  #encodeBound(bound: unknown, join: (parts: string[]) => string): string {
    const { kind } = this;
    return typeof kind === "string"
      ? this.#encodePart(kind, bound)
      : join(this.#encodeParts(kind, bound));
  }

  #encodeParts(kinds: readonly PartKind[], parts: unknown): string[] {
    if (!Array.isArray(parts) || parts.length > kinds.length)
      throw this.#wrongName(`${kinds.length} parts`);
    return parts.map((part, index) => this.#encodePart(kinds[index]!, part));
  }

  #encodePart(kind: PartKind, part: unknown): string {
    if (kind === "string") {
      if (typeof part === "string" && part.isWellFormed()) return part;
      throw this.#wrongName("a well-formed string");
    }
    const integer = Number.isSafeInteger(part) ? BigInt(part as number) : part;
    if (typeof integer !== "bigint" || integer < 0n || integer >= INTEGER_END)
      throw this.#wrongName(`an integer from 0 to 2^${kind === "bigint" ? 64 : 53} - 1`);
    return String(integer).padStart(INTEGER_DIGITS, "0");
  }

  #decodePart(kind: PartKind, text: string): PartTypes[PartKind] {
    if (kind === "string") return text;
    if (text.length !== INTEGER_DIGITS || /\D/.test(text)) throw this.#wrongName("an integer");
    if (kind === "bigint") return BigInt(text);
    if (!Number.isSafeInteger(Number(text))) throw this.#wrongName('the type "bigint"');
    return Number(text);
  }

  #wrongName(expected: string): DataError {
    return new DataError(`a name in the map ${this.name} needs ${expected}`);
  }
}

/**
 * Declares a sorted map, which each key of a stateful service can keep alongside its state. A handler reads only the
 * entries that it needs, so a map can be far larger than a state. A key can have 16 maps.
 *
 * ```ts
 * const Open = map("open", { name: "integer", value: z.object({ cents: z.int() }) });
 *
 * cx.map(Open).set(order.number, { cents: order.cents });
 * const oldest = await cx.map(Open).range({ limit: 10 });
 * ```
 */
export function map<Value extends Schema, const Kind extends NameKind = "string">(
  name: string,
  options: MapOptions<Kind, Value>,
): MapType<NoInfer<NameOf<Kind>>, NoInfer<Output<Value>>> {
  const { name: kind = "string", value: schema, version, upgrade } = options;
  const nBytes = utf8Length(name);
  if (nBytes < 1 || nBytes > MAP_NAME_BYTES_MAX) {
    throw new PlanError(
      `the name of the map "${name}" has ${nBytes} bytes; it must have 1 to ${MAP_NAME_BYTES_MAX}`,
    );
  }
  if (isReserved(name))
    throw new PlanError(
      `the map name "${name}" is reserved for workflows; choose one without the prefix "tidings."`,
    );
  if (!schema?.["~standard"])
    throw new PlanError(`the value of the map ${name} needs a Standard Schema, such as z.int()`);
  if (![kind].flat().every((part) => ["string", "integer", "bigint"].includes(part))) {
    throw new PlanError(
      `the name in the map ${name} must be "string", "integer", "bigint", or a list of these`,
    );
  }
  return new MapType(name, kind, new Codec({ subject: "entry", schema, version, upgrade }));
}
