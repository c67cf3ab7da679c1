// How workflow runs are stored. All libraries share this format; runtime/base/types/src/workflow.rs documents it.

import type { Json } from "../json.js";
import { sha256 } from "../step-values.js";

export const ENTRY_VERSION = 1;
export const OPEN_RUN_ENTRY = "run";

export const WAKE_TIMER = "tidings.wake";
export const SIGNALS_TIMER = "tidings.signals";
export const EXPIRY_TIMER = "tidings.expiry";
export const CANCEL_TIMER_PREFIX = "tidings.cancel:";
export const TERMINATE_TIMER_PREFIX = "tidings.terminate:";

export const PARENT_HEADER = "workflowparent";
export const RUN_HEADER = "workflowrun";

const HOUR_MS = 3_600_000;
export const RUN_KEPT_MS = 24 * HOUR_MS;
export const TOMBSTONE_KEPT_MS = 90 * 24 * HOUR_MS;
export const EARLY_SIGNAL_KEPT_MS = HOUR_MS;
/** The longest life of a ticket or an ask. */
export const REQUEST_MS_MAX = 90 * 24 * HOUR_MS;

export const QUEUED_RUNS_MAX = 10_000;
export const TICKETS_MAX = 64;
export const SIGNALS_MAX = 1_000;
export const SIGNAL_BYTES_MAX = 240 << 10;
export const RESULT_BYTES_MAX = 64 << 10;
export const RECORDS_MAX = 10_000;
export const JOURNAL_BYTES_MAX = 64 << 20;

export const TAIL_BYTES_MAX = 4 << 10;
export const PAGE_BYTES_MAX = 192 << 10;
export const INLINE_VALUE_BYTES_MAX = 16 << 10;
export const INLINE_TOTAL_BYTES_MAX = 128 << 10;
export const CHUNK_BYTES = 96 << 10;

export interface StoredRun {
  id: string;
  workflow: string;
  topic: string;
  seed: string;
  state: "queued" | "open" | RunEnding["state"];
  input: StoredValue;
  started_ms: number;
  dequeued_ms?: number;
  finished_ms?: number;
  parent?: string | undefined;
  caller?: string | undefined;
  tickets?: string[] | undefined;
  signal_tickets?: string[] | undefined;
  generation?: number;
  has_journal?: boolean;
  tail?: StoredRecord[];
  wait?: Wait | undefined;
  cancellation?: "requested" | "raised";
  result?: Json | undefined;
  error?: string;
}

export type RunEnding =
  | { state: "completed"; result: Json | undefined }
  | { state: "failed" | "cancelled"; error: string };

export type Operation = "step" | "once" | "sleep" | "receive" | "ask";

export interface Wait {
  name: string;
  kind: Operation;
  started_ms: number;
  until_ms?: number | undefined;
  types?: string[];
  service?: string;
  token?: string;
}

export interface StoredRecord {
  name: string;
  kind: Operation;
  outcome: "succeeded" | "failed" | "timed_out" | "cancelled";
  started_ms: number;
  duration_ms: number;
  value?: StoredValue | undefined;
  type?: string;
  ticket?: string | undefined;
  input_hash?: string | undefined;
  outcome_unknown?: boolean | undefined;
}

export type StoredValue = { json: string } | { chunks: { hash: string; bytes: number } };

export interface AskResult {
  outcome: string;
  reply?: Json | undefined;
  error?: string | undefined;
}

export interface QueuedRun {
  run: string;
  parent?: string | undefined;
}

export interface StoredSignal {
  topic: string;
  offset: number;
  id: string;
  type: string;
  json: string;
  arrived_ms: number;
  run?: string | undefined;
  ticket?: string | undefined;
  expires_ms?: number | undefined;
}

export type Expiry = "run" | "journal" | "tombstone";

/** The first 32 hex digits of a text's SHA-256. A run's token is that of its ID. */
export function token(text: string): string {
  return sha256(text).slice(0, 32);
}

/** A number as it appears in entry names. */
export function padded(number: number): string {
  return String(number).padStart(14, "0");
}

/** Names a run in errors. */
export function describeRun({ id, workflow }: StoredRun): string {
  return `run ${JSON.stringify(id)} of workflow ${workflow}`;
}
