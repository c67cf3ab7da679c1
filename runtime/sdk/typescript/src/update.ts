// The updates that a watcher yields, and their text as server-sent events.

import type { Change, HistoryType } from "./history.js";
import { stringify, toJson } from "./json.js";
import type { RawUpdate, StoredState } from "./protocol.js";
import type { Codec } from "./state.js";

/** A key's latest state. */
export interface StateUpdate<State> {
  readonly kind: "state";
  /** A watch that starts `after` this position continues with the next update. */
  readonly position: string;
  /** The number of the last change that the state includes, or 0. */
  readonly number: number;
  /** `undefined` if the key has no state. */
  readonly state: State | undefined;
}

/** The next change in a key's history. */
export interface ChangeUpdate<Value> extends Change<Value> {
  readonly kind: "change";
}

/** The latest state, for a watcher whose next change was trimmed, deleted, erased or restored away. */
export interface ResetUpdate<State> extends Omit<StateUpdate<State>, "kind"> {
  readonly kind: "reset";
}

/** News about a watched key. Comparing its `kind` narrows it. */
export type Update<State, Value> = StateUpdate<State> | ChangeUpdate<Value> | ResetUpdate<State>;

/** The type of a watched key's state. */
export interface WatchedState<State> {
  /** Absent for plain JSON. */
  readonly stateCodec: Codec<State> | undefined;
  decodeState(stored: StoredState): State;
}

/** Only its schema can turn a value such as a `Set` back into JSON. Updates stay plain objects all the same. */
const codecs = new WeakMap<object, Codec | undefined>();

/** Returns `undefined` for a kind that a newer node has added. */
export function decodeUpdate<State, Value>(
  { kind, position, number, state, change }: RawUpdate,
  watched: WatchedState<State>,
  history: HistoryType<Value> | undefined,
): Update<State, Value> | undefined {
  if (kind === "state" || kind === "reset") {
    const update = { kind, position, number, state: state && watched.decodeState(state) };
    if (state) codecs.set(update, watched.stateCodec);
    return update;
  }
  if (kind !== "change" || !change || !history) return undefined;
  const update = { kind, ...history.decode(change), position };
  codecs.set(update, history.codec);
  return update;
}

/**
 * Formats an update as a server-sent event. Its name is the `kind`, and its data is the change's value or the state,
 * with `null` for none. Its ID is the `position`, which an `EventSource` sends back as `Last-Event-ID` to resume.
 *
 * To hide fields from the browser, pass a copy: `toSse({ ...update, value: { cents } })`.
 */
export function toSse(update: Update<unknown, unknown>): string {
  const value = update.kind === "change" ? update.value : update.state;
  const json = codecs.get(update)?.encode(value, []) ?? toJson(value ?? null, update.kind);
  return `event: ${update.kind}\nid: ${update.position}\ndata: ${stringify(json)}\n\n`;
}
