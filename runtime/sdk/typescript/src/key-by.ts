// The `keyBy` option: a handler takes each event under a key of its own choice.

import { Fatal } from "./errors.js";
import { type Key, isKeyPart, keyText } from "./key.js";

/** Chooses the key whose state an event changes. `undefined` or `null` skips the event. */
export type KeyBy<Data> = (data: Data) => Key | null | undefined;

/** Returns the key for an event's copy, or `undefined` if it needs none. */
export function keyOfCopy(keyBy: KeyBy<unknown>, data: unknown): string | undefined {
  const key = keyBy(data);
  if (key === undefined || key === null) return undefined;
  if (![key].flat().every(isKeyPart))
    throw new Fatal("keyBy must return a string or an integer, a list of these, or undefined");
  const text = keyText(key);
  if (!text) throw new Fatal("keyBy returned an empty key; return undefined to skip an event");
  if (!text.isWellFormed()) throw new Fatal("keyBy returned a key with an unpaired surrogate");
  return text;
}
