// The state of a key: its first value, its versions, and whether a handler has changed it.

import { isDeepStrictEqual } from "node:util";
import { DataError } from "./errors.js";
import { type Json, copy, stringify } from "./json.js";
import type { StoredState } from "./protocol.js";
import { type Output, type Schema, decode, encodeOutput } from "./schema.js";
import {
  type UnknownField,
  addUnknown,
  findKeepable,
  findUnknown,
  hasSameFields,
  textOf,
} from "./unknown-fields.js";

const STATE_BYTES_MAX = 256 * 1024;

/**
 * Always `never`. TypeScript checks `() => ({ status: "new" })` before it knows the schema, and would widen
 * `"new"` to `string` unless some branch of the expected type has literals.
 */
type KeepLiterals<S> = S extends Schema ? never : Literals;
type Literals = "" | 0 | boolean | [] | Literals[] | { [name: string]: Literals };

/** The options that make a service stateful. */
export interface StateOptions<S extends Schema = Schema> {
  /** The schema of the state of one key, which may take 256 KiB as JSON. */
  state: S;
  /** The state of a new key. It is stored once a handler changes it. */
  initial: () => NoInfer<Output<S>> | KeepLiterals<S>;
  /**
   * Raise it when you rename, remove or convert a field: a process never gets a key with a newer version. A new field
   * that is optional or has a default needs no new version. Default: 1.
   */
  version?: number;
  /**
   * Converts the JSON of an older version. Default: it is decoded with the current schema, which is enough
   * for new fields with defaults. If this throws, or the default would lose a field, the state stays as it is,
   * and the events of its key wait. The result is stored once a handler changes it.
   */
  upgrade?: (version: number, json: unknown) => NoInfer<Output<S>>;
}

/** The state of a key for one handler call. */
export interface Loaded<State = unknown> {
  /** The call's own copy of the value. */
  readonly state: State;
  /** The JSON that need not be stored, because the next call would get the same value anyway. */
  readonly unchanged: Json | undefined;
  /** The stored fields that the schema does not have, and that are written back. */
  readonly unknown: readonly UnknownField[];
}

export class StateCodec<State = unknown> {
  readonly version: number;

  constructor(private readonly options: StateOptions) {
    this.version = options.version ?? 1;
  }

  /** Decodes the stored state, or else the initial one. */
  load(stored: StoredState | undefined): Loaded<State> {
    const { state: schema, initial, upgrade } = this.options;
    const { version, value } =
      stored?.value === undefined
        ? { version: this.version, value: encodeOutput(schema, initial(), "state") }
        : { version: stored.version, value: stored.value };
    if (version > this.version) {
      throw new DataError(
        `the state has version ${version}, and this process knows only versions up to ${this.version}`,
      );
    }
    const state = this.#read(version, value);
    if (version === this.version && hasSameFields(value, state))
      return { state, unchanged: value, unknown: [] };

    const known = encodeOutput(schema, state, "state");
    const [lost] = version < this.version && !upgrade ? findUnknown(schema, value, known) : [];
    if (lost)
      throw new DataError(`${textOf(lost.path)} would be lost, so the service needs \`upgrade\``);
    const unknown = version === this.version ? findKeepable(schema, value, known) : [];
    // A default or `upgrade` may make up a value, such as an id, which the next call must see too.
    const isRepeatable = isDeepStrictEqual(this.#read(version, value), state);
    return { state, unchanged: isRepeatable ? known : undefined, unknown };
  }

  /** The JSON to store, or `undefined` if nothing has changed. */
  encodeChange(state: unknown, { unchanged, unknown }: Loaded): Json | undefined {
    const json = encodeOutput(this.options.state, state, "state");
    if (isDeepStrictEqual(json, unchanged)) return undefined;
    if (unknown.length > 0) {
      addUnknown(json, unknown);
      // The handler may have chosen a variant that forbids unknown fields.
      decode(this.options.state, json, "state");
    }
    const nBytes = Buffer.byteLength(stringify(json));
    if (nBytes > STATE_BYTES_MAX) {
      throw new DataError(`the new state has ${nBytes} bytes; the limit is ${STATE_BYTES_MAX}`);
    }
    return json;
  }

  #read(version: number, json: Json): State {
    const { state: schema, upgrade } = this.options;
    if (version < this.version && upgrade)
      json = encodeOutput(schema, upgrade(version, copy(json)), "state");
    return decode(schema, json, "state") as State;
  }
}
