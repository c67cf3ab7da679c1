// Builds the argument of the SQL function `tidings.emit`, which derives IDs and headers.

import type { Plan } from "../plan.js";
import type { LeasedEvent, NewEvent } from "../protocol.js";
import { millis } from "../time.js";
import { toRows } from "./outbox.js";

/** The primary key of the inbox, from which the ids of emitted events derive. */
export interface InboxKey {
  consumer_group: string;
  topic: string;
  source: string;
  id: string;
}

/** What tells a repeat from a new event: the arguments of `tidings.claim`. */
export interface InboxEvent extends InboxKey {
  type: string;
  key: string;
  is_emitted: boolean;
}

/** A reaction to a dead letter has its own row, so that a redrive is still handled. */
export function inboxEvent(service: string, event: LeasedEvent): InboxEvent {
  const header = (wanted: string) => event.headers?.find(([name]) => name === wanted)?.[1];
  return {
    consumer_group: event.given_up ? `${service}/dead-letter` : service,
    topic: event.topic,
    source: header("source") ?? "",
    id: event.id,
    // A bridge's hash of the content. Unlike the key, the type is always a part of the digest.
    type: event.type + (header("tidings-record") ?? ""),
    key: event.key ?? "",
    is_emitted: header("causationid") !== undefined && header("chosenid") === undefined,
  };
}

/** A text that is equal for equal keys of one service. */
export function identity({ topic, source, id }: InboxKey): string {
  return `${topic} ${id} ${source}`;
}

/** Throws a `DataError` for invalid events. */
export function emitArgument(
  emitted: NewEvent[],
  cause: LeasedEvent,
  rowKey: InboxKey,
  plan: Plan,
  now: Date,
): object {
  // Any publisher can put a NUL in a header name, which PostgreSQL cannot decode.
  const headers = cause.headers?.filter(([name]) => !name.includes("\0"));
  return {
    service: plan.name,
    propagate: plan.options.propagate,
    now_ms: now.getTime(),
    cause: { ...rowKey, key: cause.key, headers: quoted(headers) },
    events: toRows(emitted).map(({ deliver_at, ...row }, index) => ({
      ...row,
      headers: quoted(emitted[index]!.headers),
      delay_ms: deliver_at ? millis(deliver_at) : undefined,
    })),
  };
}

function quoted(headers: readonly [string, string][] = []): [string, string][] {
  return headers.map(([name, value]) => [name, JSON.stringify(value)]);
}
