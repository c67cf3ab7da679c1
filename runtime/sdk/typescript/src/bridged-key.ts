// Compares a key that a bridge could not check with the key that the event's type declares.

import { DataError } from "./errors.js";
import { type EventType, keyOf } from "./event.js";
import type { Json } from "./json.js";

interface BridgedEvent {
  data: Json;
  key?: string | undefined;
  unchecked_key?: string | undefined;
}

/**
 * Only a producer's own key is trusted without a key field. A subject is merely an address.
 *
 * @throws {DataError} if the event could change another key's state.
 */
export function checkBridgedKey(event: BridgedEvent, type: EventType | undefined): void {
  if (!event.unchecked_key) return;
  const declared = type && declaredKey(type, event.data);
  if (declared ? declared === event.key : event.unchecked_key === "producer") return;
  throw new DataError(
    "its key comes from a bridge, and is not the key field of its type; set the bridge's `key_from`, or, for a cell's ingress topic, make the publisher send that field as the message's key; then republish the event as docs/reference/bridges.md#keys-and-state shows",
  );
}

function declaredKey(type: EventType, data: Json): string | undefined {
  try {
    return keyOf(type, data);
  } catch {
    // A tombstone has no fields.
    return undefined;
  }
}
