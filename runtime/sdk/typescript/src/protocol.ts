// The JSON of leases, reports and events, as docs/reference/http.md describes it.

import { type Json, stringify } from "./json.js";
import type { Request } from "./link.js";

export const TIMER_TYPE = "tidings.timer.v1";
/** With the type of the first request of an ask, it is the type of the event with the answers. */
export const ANSWERS_PREFIX = "tidings.answers.";
export const WORKFLOW_TIMER_TYPE = "tidings.workflow.timer.v1";
/** The request type under which all asks of workflows are answered. */
export const WORKFLOW_ASK_TYPE = "tidings.workflow.v1";
/** The most entries or keys in one page. */
export const PAGE_ITEMS_MAX = 1_000;

/** Whether a map or a timer belongs to workflows. Handlers cannot name it, and deleting a state keeps it. */
export function isReserved(name: string): boolean {
  return name.startsWith("tidings.");
}

/** The position of an event. */
export interface Place {
  topic: string;
  offset: number;
}

export function isAt(event: Place, { topic, offset }: Place): boolean {
  return event.offset === offset && event.topic === topic;
}

export interface NewEvent {
  topic: string;
  type: string;
  /** Absent if the payload is in `data_base64`. */
  data?: Json;
  data_base64?: string;
  key: string | undefined;
  id: string | undefined;
  headers: [string, string][] | undefined;
  deliver_at?: string;
}

export interface StoredEvent {
  offset: number;
  id: string;
  type: string;
  time: string;
  key?: string;
  headers?: [string, string][];
  data: Json;
  data_base64?: string;
}

export interface StoredState {
  version: number;
  /** Absent if the key has no state. */
  value?: Json;
  /** Present in a lease if the key has entries. */
  revision?: string;
  /** The number of entries of each map that has any. */
  maps?: Record<string, number>;
  /** The names of the pending timers that cancel this key's workflow runs. */
  cancellations?: string[];
  /** The key's open workflow run, if the node has read it. */
  open_run?: Json;
}

export interface LeasedEvent extends StoredEvent {
  topic: string;
  attempt: number;
  fence: number;
  run: number;
  state?: StoredState;
  given_up?: { reason: string; error: string };
  wants_reply?: boolean;
  /** With `wants_reply`: the ticket without a deadline, and the time from which a deadline counts. */
  ticket?: string;
  asked_ms?: number;
  /** The first page of an event with answers, if the node has read it. */
  answers?: AnswersPage;
  has_steps?: boolean;
  is_last_attempt?: boolean;
  /** The event was reserved for this instance when its earlier lease was handed over. */
  is_resumed?: boolean;
  /** The library adds this: the text of `data`, as the node has sent it. */
  dataText?: () => string;
}

export type TimerData = { name: string; due_ms: number };
export type TickData = { name: string; due: string; due_ms: number };

/** The data of an event with answers. */
export type EndedAsk = {
  ask: number | bigint;
  requests: number;
  late?: { start: number; end: number };
};

export interface AnswersPage {
  context?: Json;
  items: AnswerItem[];
  next: number | null;
}

/** An item with the outcome `erased` has only its `index`. */
export interface AnswerItem {
  index: number;
  service: string;
  type: string;
  key?: string;
  data: Json;
  outcome: string;
  reply?: Json;
  error?: string;
}

export interface StoredEntry {
  name: string;
  version: number;
  value: Json;
}

export type EntrySelection =
  | { names: string[] }
  | { from?: string; to?: string | undefined; reverse?: boolean; limit: number };

export interface EntryPage {
  entries: StoredEntry[];
  more: boolean;
  count: number;
  revision: string | null;
  state?: StoredState;
}

/** A key with its state. The `version` is `null` if it has none. */
export interface KeyState {
  key: string;
  version: number | null;
  state: Json;
}

export interface KeyPage {
  keys: KeyState[];
  cursor?: string | null;
}

export interface LeaseResponse {
  instance: string;
  service: string;
  now_ms: number;
  is_catching_up?: boolean;
  lease?: string;
  expires_in_ms?: number;
  events: LeasedEvent[];
  /** The held events of the request that no lease will resume. */
  cancelled?: Place[];
  /** The library adds this: the socket on which the lease has come. */
  origin?: { readonly isDraining: boolean };
}

export type StepState = "succeeded" | "failed" | "cancelled" | "running" | "retrying";

/** What a step's record remembers about all its calls. */
export interface StepHistory {
  calls: number;
  /** The failed calls that count against the step's policy. */
  failures: number;
  outcome_unknown: boolean;
  failing_since_ms: number | undefined;
}

interface StepFields extends Partial<StepHistory> {
  name: string;
  input_hash?: string | undefined;
  result?: Json;
  error?: string;
  started_ms: number;
  duration_ms: number;
  retry_at_ms?: number | undefined;
}

export interface NewStep extends StepFields {
  /** Absent for a success. */
  state?: StepState;
  /** Marks all recorded failures as `handled`. */
  after_failure?: boolean;
}

export interface StoredStep extends StepFields {
  state: StepState;
  attempt: number;
  /** A step has started after handler code saw this failure. */
  handled?: boolean;
}

export interface OpenedSteps {
  key_prefix: string;
  steps: StoredStep[];
  now_ms: number;
  cancelling?: boolean;
  /** The next page's `from_step`. The last page has none. */
  next_step?: number;
}

/** How far a handler has come. */
export interface Progress {
  done?: number | undefined;
  total?: number | undefined;
  message?: string | undefined;
}

/** What a running handler is doing. */
export interface Activity {
  progress: Progress | undefined;
  step: string | undefined;
  step_started_ms: number | undefined;
}

export interface RunningEvent extends Place, Partial<Activity> {
  for_ms: number;
}

/** A message about a lease that the node pushes on the socket. */
export type Notice =
  | ({ notice: "cancel"; lease: string } & Place)
  | { notice: "handed_over"; lease: string; hold_ms?: number };

export interface CancelResponse {
  outcome: "cancelled" | "cancelling" | "too_late" | "outbox_behind";
  cancelled: number;
  was_running?: boolean;
  refused?: number;
  in_other_cells?: number;
  may_continue?: number;
  is_outbox_behind?: boolean;
}

export interface NewAsk {
  /** The type of the first request. */
  type: string;
  timeout_ms: number;
  context?: Json;
  n_emitted_before: number;
  requests: (NewEvent & { service: string })[];
}

export interface MapChange {
  clear: boolean;
  version: number;
  set: Record<string, Json>;
  remove: string[];
}

export interface ReplyLater {
  within_ms: number;
  services: string[];
}

export interface ReplyFailure {
  outcome: "failed" | "cancelled";
  error: string;
}

export type ReplyBody = { reply: Json; failure?: never } | { reply?: never; failure: ReplyFailure };

/** An acknowledged event that becomes a dead letter after all. */
export interface AckedDeadLetter {
  id: string;
  type: string;
  data: Json;
  headers: Record<string, string> | undefined;
  error: string;
}

/** The changes that are committed together with an ack. */
export interface Effects {
  emit?: NewEvent[];
  state?: Json;
  delete_state?: true;
  timers?: Record<string, number | null>;
  expire_in_ms?: number | null;
  reply?: Json;
  reply_later?: ReplyLater;
  reply_failure?: ReplyFailure;
  ticket_replies?: ({ ticket: string } & ReplyBody)[];
  dead_letters?: AckedDeadLetter[];
  asks?: NewAsk[];
  maps?: Record<string, MapChange>;
}

export interface Outcome extends Effects {
  outcome:
    | "ack"
    | "skip"
    | "checkpoint"
    | "retry"
    | "step_retry"
    | "step_failed"
    | "no_capacity"
    | "unavailable"
    | "timeout"
    | "dead_letter"
    | "undecodable"
    | "unstorable"
    | "unreadable_state"
    | "release"
    | "overdue";
  error?: string;
  delay_ms?: number;
  trace?: string;
  unreached_steps?: string[];
  steps_unopened?: true;
}

/** An outcome as it is sent. A node treats `null` as absent, so null values and cancellations use their own fields. */
export function encodeOutcome(outcome: Outcome): object {
  const fields: Record<string, unknown> = { ...outcome };
  if (outcome.state === null) fields.state_is_null = true;
  if (outcome.reply === null) fields.reply_is_null = true;
  if (outcome.expire_in_ms === null) fields.cancel_expiry = true;
  if (outcome.timers) {
    const timers = Object.entries(outcome.timers);
    fields.timers = Object.fromEntries(timers.filter(([, delay]) => delay !== null));
    fields.cancel_timers = timers.filter(([, delay]) => delay === null).map(([name]) => name);
  }
  if (outcome.asks) {
    fields.asks = outcome.asks.map((ask) =>
      ask.context === null ? { ...ask, context_is_null: true } : ask,
    );
  }
  return fields;
}

export interface ReportResponse {
  warnings?: string[];
  refused?: { topic: string; offset: number; detail: string }[];
  cancelled?: Place[];
  /** The node will stop, and promises to hand the lease over. */
  is_draining?: boolean;
}

export interface PublishResponse {
  offset: number;
  duplicate?: boolean;
  deliver_at: string;
  first_offset: number;
  events?: { offset: number; duplicate?: boolean }[];
  warnings?: string[];
  outcome: string;
  reply?: Json;
  error?: string;
}

export function entriesRequest(
  service: string,
  query: EntrySelection & { key: string; map: string },
): Request {
  return {
    method: "POST",
    path: route`/v1/services/${service}/state/entries`,
    body: stringify(query),
  };
}

/** Builds the path of a route, and escapes each value in it. */
export function route(parts: TemplateStringsArray, ...values: (string | number)[]): string {
  let path = parts[0]!;
  for (let index = 0; index < values.length; index++)
    path += encodeURIComponent(values[index]!) + parts[index + 1];
  return path;
}
