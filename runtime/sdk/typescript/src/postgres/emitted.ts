// Gives emitted events the ids, the headers and the times that a node gives them at an ack.

import { builtin } from "#platform";
import { DataError } from "../errors.js";
import type { Plan } from "../plan.js";
import type { LeasedEvent, NewEvent } from "../protocol.js";
import { millis } from "../time.js";

const ALWAYS_PROPAGATED = ["traceparent", "tracestate", "correlationid"];
/** These say which bytes the key has at Kafka, so they are inherited together with the key. */
const OF_KEY = ["kafka-key-encoding", "kafka-key"];
const RESERVED = ["causationid", "source", "causationrounds"];
/** An event with this delay repeats on purpose, so its rounds are not counted. */
const INTENDED_DELAY_MS = 50;
const STEPS_MAX = 32;
const UUID_V7 = /^[\da-f]{8}-[\da-f]{4}-7[\da-f]{3}-[\da-f]{4}-[\da-f]{12}$/;

/** The primary key of the inbox, from which the ids of emitted events derive. */
export interface InboxKey {
  consumer_group: string;
  topic: string;
  source: string;
  id: string;
}

/** A reaction to a dead letter has its own row, so that a redrive is still handled. */
export function inboxKey(service: string, event: LeasedEvent): InboxKey {
  const consumer_group = event.given_up ? `${service}/dead-letter` : service;
  return { consumer_group, topic: event.topic, source: header(event, "source"), id: event.id };
}

/** A text that is equal for equal keys of one service. */
export function identity({ topic, source, id }: InboxKey): string {
  return `${topic} ${id} ${source}`;
}

/** Throws a `DataError` for a reserved header. */
export function complete(
  emitted: NewEvent[],
  cause: LeasedEvent,
  plan: Plan,
  now: Date,
): NewEvent[] {
  const counts = new Map<string, number>();
  return emitted.map((event) => {
    const kind = `${event.topic} ${event.type}`;
    const count = (counts.get(kind) ?? 0) + 1;
    counts.set(kind, count);
    const delayMs = millis(event.deliver_at ?? 0);
    return {
      ...event,
      id: event.id ?? deriveId(inboxKey(plan.name, cause), event, count),
      headers: headersOf(event, cause, plan, delayMs),
      ...(event.deliver_at && { deliver_at: new Date(now.getTime() + delayMs).toISOString() }),
    };
  });
}

function headersOf(event: NewEvent, cause: LeasedEvent, plan: Plan, delayMs: number) {
  const headers: [string, string][] = [
    ["causationid", cause.id],
    ["source", plan.name],
  ];
  if (delayMs < INTENDED_DELAY_MS && header(cause, "causationid"))
    headers.push(["causationrounds", rounds(plan.name, event, cause)]);
  const propagated = [...ALWAYS_PROPAGATED, ...(plan.options.propagate ?? [])];
  const hasOwn = event.headers?.some(([name]) => OF_KEY.includes(name));
  if (event.key && event.key === cause.key && !hasOwn) propagated.push(...OF_KEY);
  const missing = new Set(propagated.map((name) => name.toLowerCase()));
  for (const [name, value] of event.headers ?? []) {
    if (RESERVED.includes(name.toLowerCase()))
      throw new DataError(`the header ${name} is set by tidings`);
    missing.delete(name.toLowerCase());
    headers.push([name, value]);
  }
  for (const [name, value] of cause.headers ?? []) {
    if (missing.delete(name.toLowerCase())) headers.push([name, value]);
  }
  return headers;
}

/** Counts how often the chain of events has passed each step, which reveals a cycle. */
function rounds(service: string, event: NewEvent, cause: LeasedEvent): string {
  const steps: string[] = header(cause, "causationrounds").match(/[\da-f]{8}:\d{1,9}/g) ?? [];
  const own = `${hash(service, event.type).toString("hex", 0, 4)}:`;
  const before = steps.find((step) => step.startsWith(own));
  const count = Number(before?.slice(own.length) ?? 0) + 1;
  return [own + count, ...steps.filter((step) => step !== before)].slice(0, STEPS_MAX).join(",");
}

/** Other systems remember these ids, so the derivation must never change. */
function deriveId(cause: InboxKey, { topic, type }: NewEvent, count: number): string {
  const id = hash(cause.consumer_group, cause.topic, cause.source, cause.id, topic, type, count);
  const hasTime = UUID_V7.test(cause.id);
  if (hasTime) id.write(cause.id.replaceAll("-", ""), 0, 6, "hex");
  id[6] = (hasTime ? 0x70 : 0x80) | (id[6]! & 0x0f);
  id[8] = 0x80 | (id[8]! & 0x3f);
  return id.toString("hex", 0, 16).replace(/^(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
}

function hash(...fields: (string | number)[]): Buffer {
  return builtin("node:crypto").createHash("sha256").update(JSON.stringify(fields)).digest();
}

function header({ headers }: LeasedEvent, name: string): string {
  return headers?.find(([own]) => own === name)?.[1] ?? "";
}
