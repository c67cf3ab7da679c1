// The state of a key: its first value, its versions, and whether a handler has changed it.

import { isDeepStrictEqual } from "node:util";
import { DataError } from "./errors.js";
import { type Json, copy, stringify } from "./json.js";
import type { StoredState } from "./protocol.js";
import { type Output, type Schema, decode, encodeOutput } from "./schema.js";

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
  /** Raise it whenever the schema changes: a process never gets a key with a newer version. Default: 1. */
  version?: number;
  /**
   * Converts the JSON of an older version. Default: it is decoded with the current schema, which is enough
   * for new fields with defaults. If this throws, or the default would lose a field, the state stays as it is,
   * and the events of its key wait.
   */
  upgrade?: (version: number, json: unknown) => NoInfer<Output<S>>;
}

export class StateCodec<State = unknown> {
  readonly version: number;

  constructor(private readonly options: StateOptions) {
    this.version = options.version ?? 1;
  }

  /** The stored state, or else the initial one. */
  orInitial(stored: StoredState | undefined): Required<StoredState> {
    if (stored?.value !== undefined) return { version: stored.version, value: stored.value };
    const { state, initial } = this.options;
    return { version: this.version, value: encodeOutput(state, initial(), "state") };
  }

  decode({ version, value }: Required<StoredState>): State {
    const { state, upgrade } = this.options;
    if (version > this.version) {
      throw new DataError(
        `the state has version ${version}, and this process knows only versions up to ${this.version}`,
      );
    }
    if (version < this.version && upgrade)
      value = encodeOutput(state, upgrade(version, copy(value)), "state");
    const decoded = decode(state, value, "state") as State;
    if (version < this.version && !upgrade)
      checkFieldsKept(value, encodeOutput(state, decoded, "state"), "state");
    return decoded;
  }

  /** The JSON to store, or `undefined` if nothing has changed. */
  encodeChange(state: unknown, before: Required<StoredState>): Json | undefined {
    const json = encodeOutput(this.options.state, state, "state");
    if (before.version === this.version && isDeepStrictEqual(json, before.value)) return undefined;
    const nBytes = Buffer.byteLength(stringify(json));
    if (nBytes > STATE_BYTES_MAX) {
      throw new DataError(`the new state has ${nBytes} bytes; the limit is ${STATE_BYTES_MAX}`);
    }
    return json;
  }
}

/** Schemas drop unknown fields, so a renamed field would silently get its default. */
function checkFieldsKept(old: unknown, next: unknown, path: string): void {
  if (!old || !next || typeof old !== "object" || typeof next !== "object") return;
  for (const [name, before] of Object.entries(old)) {
    if (!Object.hasOwn(next, name))
      throw new DataError(`${path}.${name} would be lost, so the service needs \`upgrade\``);
    checkFieldsKept(before, Reflect.get(next, name), `${path}.${name}`);
  }
}
