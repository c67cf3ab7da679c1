// The JSON of leases, reports and events, as docs/reference/http.md describes it.

import type { Json } from "./json.js";

export const TIMER_TYPE = "tidings.timer.v1";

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
}

export interface LeasedEvent extends StoredEvent {
  topic: string;
  attempt: number;
  fence: number;
  run: number;
  state?: StoredState;
  given_up?: { reason: string; error: string };
  wants_reply?: boolean;
  /** The library adds this: the text of `data`, as the node has sent it. */
  dataText?: () => string;
}

export type TimerData = { name: string; due_ms: number };
export type TickData = { name: string; due: string; due_ms: number };

export interface LeaseResponse {
  instance: string;
  group: string;
  now_ms: number;
  is_catching_up?: boolean;
  lease?: string;
  expires_in_ms?: number;
  events: LeasedEvent[];
}

/** The changes that are committed together with an ack. */
export interface Effects {
  emit?: NewEvent[];
  state?: Json;
  delete_state?: true;
  timers?: Record<string, number | null>;
  expire_in_ms?: number | null;
  reply?: Json;
}

export interface Outcome extends Effects {
  outcome:
    | "ack"
    | "skip"
    | "retry"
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
}

export interface ReportResponse {
  warnings?: string[];
  refused?: { topic: string; offset: number; detail: string }[];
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

/** Builds the path of a route, and escapes each value in it. */
export function route(parts: TemplateStringsArray, ...values: (string | number)[]): string {
  return String.raw(parts, ...values.map(encodeURIComponent));
}
