// The state of a key, its entries and its changes: their versions, and whether a handler has changed the state.

import { isDeepStrictEqual, utf8Length } from "#platform";
import { DataError } from "./errors.js";
import { type Json, copy, stringify } from "./json.js";
import type { StoredState } from "./protocol.js";
import { type Output, type Schema, decode, encodeOutput, prove } from "./schema.js";
import {
  type UnknownField,
  addUnknown,
  findKeepable,
  findUnknown,
  hasSameFields,
} from "./unknown-fields.js";

export const VALUE_BYTES_MAX = 256 * 1024;
const CHANGE_BYTES_MAX = 128 * 1024;

/** For each kind of stored value: what declares its schema, and its size limit as JSON. */
const SUBJECTS = {
  state: { owner: "service", bytesMax: VALUE_BYTES_MAX },
  entry: { owner: "map", bytesMax: VALUE_BYTES_MAX },
  change: { owner: "history", bytesMax: CHANGE_BYTES_MAX },
};

/**
 * Always `never`. TypeScript checks `() => ({ status: "new" })` before it knows the schema, and would widen
 * `"new"` to `string` unless some branch of the expected type has literals.
 */
type KeepLiterals<S> = S extends Schema ? never : Literals;
type Literals = "" | 0 | boolean | [] | Literals[] | { [name: string]: Literals };

/** The options that make a service stateful. */
export interface StateOptions<S extends Schema = Schema> {
  /** The schema of each key's state, which is limited to 256 KiB as JSON. */
  state: S;
  /** Creates a new key's state. It is stored once a handler changes it. */
  initial: () => NoInfer<Output<S>> | KeepLiterals<S>;
  /**
   * Increment it when you rename, remove or convert a field: a process never receives a key with a newer version. A new
   * field that is optional or has a default does not require a new version. Default: 1.
   */
  version?: number;
  /**
   * Migrates JSON from an older version. Default: it is decoded with the current schema, which is enough for new fields
   * with defaults. If this throws, or the default would lose a field, the state is left unchanged, and the key's events
   * wait. The result is stored once a handler changes it.
   */
  upgrade?: (version: number, json: unknown) => NoInfer<Output<S>>;
}

/** A state or an entry for one handler call. */
export interface Loaded<State = unknown> {
  /** The call's own copy of the value. */
  readonly state: State;
  /** The JSON that need not be stored, because the next call would get the same value anyway. */
  readonly unchanged: Json | undefined;
  /** The stored fields that the schema does not have, and that are written back. */
  readonly unknown: readonly UnknownField[];
}

/** The state after a call. */
export interface StateChange {
  /** The JSON to store, unless nothing has changed. */
  readonly json?: Json;
  /** The text of `json`. */
  readonly text?: string;
  /** The state for the next call, if the check of the new state has decoded it anyway. */
  readonly next: Loaded | undefined;
}

interface CodecOptions {
  /** Begins the paths in errors. */
  readonly subject: keyof typeof SUBJECTS;
  readonly schema: Schema;
  readonly version: number | undefined;
  readonly upgrade: ((version: number, json: unknown) => unknown) | undefined;
}

/** Decodes and encodes a stored value that has versions. */
export class Codec<Value = unknown> {
  readonly version: number;

  constructor(protected readonly options: CodecOptions) {
    this.version = options.version ?? 1;
  }

  decode(version: number, json: Json): Loaded<Value> {
    const { subject, schema, upgrade } = this.options;
    if (version > this.version) {
      throw new DataError(
        `the ${subject} has version ${version}, but this process only supports versions up to ${this.version}`,
      );
    }
    const state = this.#read(version, json);
    if (version === this.version && hasSameFields(json, state))
      return { state, unchanged: json, unknown: [] };

    const known = encodeOutput(schema, state, subject);
    const [lost] = version < this.version && !upgrade ? findUnknown(schema, json, known) : [];
    if (lost) {
      const { owner } = SUBJECTS[subject];
      throw new DataError(
        `${[subject, ...lost.path].join(".")} would be lost, so the ${owner} needs \`upgrade\``,
      );
    }
    const unknown = version === this.version ? findKeepable(schema, json, known, subject) : [];
    // A default or `upgrade` may make up a value, such as an id, which the next call must see too.
    const isRepeatable = isDeepStrictEqual(this.#read(version, json), state);
    return { state, unchanged: isRepeatable ? known : undefined, unknown };
  }

  /** The JSON to store for a value, with the unknown fields of the value that it replaces. */
  encode(value: Value, unknown: readonly UnknownField[]): Json {
    const { subject, schema } = this.options;
    const json = encodeOutput(schema, value, subject);
    this.complete(json, unknown);
    return json;
  }

  /** Adds the unknown fields to proven JSON, checks its size, and returns its text. */
  protected complete(json: Json, unknown: readonly UnknownField[]): string {
    const { subject, schema } = this.options;
    if (unknown.length > 0) {
      addUnknown(json, unknown);
      // The handler may have chosen a variant that forbids unknown fields.
      decode(schema, json, subject);
    }
    const text = stringify(json);
    const nBytes = utf8Length(text);
    const { bytesMax } = SUBJECTS[subject];
    if (nBytes > bytesMax) {
      throw new DataError(`the new ${subject} has ${nBytes} bytes; the limit is ${bytesMax}`);
    }
    return text;
  }

  #read(version: number, json: Json): Value {
    const { subject, schema, upgrade } = this.options;
    if (version < this.version && upgrade)
      json = encodeOutput(schema, upgrade(version, copy(json)), subject);
    return decode(schema, json, subject) as Value;
  }
}

export class StateCodec<State = unknown> extends Codec<State> {
  readonly #initial: () => unknown;

  constructor({ state, initial, version, upgrade }: StateOptions) {
    super({ subject: "state", schema: state, version, upgrade });
    this.#initial = initial;
  }

  /** Decodes the stored state, or else the initial one. */
  load(stored: StoredState | undefined): Loaded<State> {
    if (stored?.value !== undefined) return this.decode(stored.version, stored.value);
    const { json, decoded } = prove(this.options.schema, this.#initial(), "state");
    return { state: decoded as State, unchanged: json, unknown: [] };
  }

  encodeChange(state: unknown, { unchanged, unknown }: Loaded): StateChange {
    const { json, decoded } = prove(this.options.schema, state, "state");
    // Only the stored JSON shows which unknown fields have ended with their objects.
    const next = unknown.length > 0 ? undefined : { state: decoded, unchanged: json, unknown };
    if (isDeepStrictEqual(json, unchanged)) return { next };
    return { json, text: this.complete(json, unknown), next };
  }
}
