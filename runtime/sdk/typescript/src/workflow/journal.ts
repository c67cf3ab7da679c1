// The journal of one generation of a run: its records by name, and the pages and chunks that store them.

import { utf8Length } from "#platform";
import type { Delivery } from "../delivery.js";
import { Unstorable } from "../errors.js";
import { type Json, parse, stringify } from "../json.js";
import type { StoredStep } from "../protocol.js";
import { Writes } from "../writes.js";
import {
  CHUNK_BYTES,
  ENTRY_VERSION,
  INLINE_TOTAL_BYTES_MAX,
  INLINE_VALUE_BYTES_MAX,
  JOURNAL_BYTES_MAX,
  PAGE_BYTES_MAX,
  type StoredRecord,
  type StoredRun,
  type StoredValue,
  TAIL_BYTES_MAX,
  padded,
  token,
} from "./format.js";
import { ENTRY_OVERHEAD_BYTES, JOURNAL, SLICE_BYTES } from "./store.js";

/** An ack may have 1 MiB, and the key's state may need a quarter of that. */
const ACK_BYTES_MAX = 700 << 10;

export class RunJournal {
  readonly #records = new Map<string, StoredRecord>();
  /** Stored chunks, by entry name. */
  readonly #chunks = new Map<string, string>();
  readonly #newChunks = new Map<string, string>();
  #nPages = 0;
  #nBytes = 0;
  #nInlined = 0;
  #isLoaded = false;
  #knownPrefix: string | undefined;

  constructor(
    private readonly cx: Delivery,
    private readonly run: StoredRun,
  ) {
    for (const record of run.tail ?? []) this.#records.set(record.name, record);
  }

  get size(): number {
    return this.#records.size;
  }

  get isFull(): boolean {
    return this.#nBytes > JOURNAL_BYTES_MAX;
  }

  /** Reads the stored pages and chunks. */
  async load(): Promise<void> {
    if (this.#isLoaded) return;
    this.#isLoaded = true;
    for (const [name, entry] of await this.cx.map(JOURNAL).range({ prefix: this.#prefix })) {
      if (typeof entry === "string") {
        this.#chunks.set(name, entry);
        this.#nBytes += entry.length;
      } else {
        for (const record of entry) this.#records.set(record.name, record);
        this.#nPages += 1;
        this.#nBytes += sizeOf(entry);
      }
    }
  }

  get(name: string): StoredRecord | undefined {
    return this.#records.get(name);
  }

  /** A fresh copy of a value. */
  read(value: StoredValue | undefined): Json {
    if (!value) return null;
    if ("json" in value) return parse(value.json) as Json;
    const parts = this.#chunkNames(value.chunks).map((name) => {
      const chunk = this.#chunks.get(name);
      if (chunk === undefined)
        throw new Unstorable(`its journal lacks the entry ${name}; force-cancel the run`);
      return Buffer.from(chunk, "base64");
    });
    return parse(Buffer.concat(parts).toString()) as Json;
  }

  /** A record in the form in which steps replay it. */
  asStep({
    outcome,
    value,
    outcome_unknown = false,
    name,
    input_hash,
    started_ms,
    duration_ms,
  }: StoredRecord): StoredStep {
    const json = this.read(value);
    const step = { name, input_hash, started_ms, duration_ms, outcome_unknown, attempt: 0 };
    if (outcome === "succeeded") return { ...step, state: outcome, result: json };
    return {
      ...step,
      state: outcome === "cancelled" ? outcome : "failed",
      error: String(json),
      handled: true,
    };
  }

  /** Inlines a value, or prepares its chunks for {@link flush}. */
  place(value: StoredValue): StoredValue {
    if (!("json" in value)) return value;
    const bytes = utf8Length(value.json);
    if (bytes <= INLINE_VALUE_BYTES_MAX && this.#nInlined < INLINE_TOTAL_BYTES_MAX) {
      this.#nInlined += bytes;
      return value;
    }
    const chunks = { hash: token(value.json), bytes };
    const buffer = Buffer.from(value.json);
    this.#chunkNames(chunks).forEach((name, index) =>
      this.#newChunks.set(
        name,
        buffer.toString("base64", index * CHUNK_BYTES, (index + 1) * CHUNK_BYTES),
      ),
    );
    this.run.has_journal = true;
    return { chunks };
  }

  /** Adds records to the run's tail, and turns a long tail into pages. */
  append(records: StoredRecord[]): void {
    const tail = (this.run.tail ??= []);
    for (const record of records)
      tail.push({ ...record, value: record.value && this.place(record.value) });
    if (sizeOf(tail) <= TAIL_BYTES_MAX) return;
    const pages: StoredRecord[][] = [];
    let nLeft = 0;
    for (const record of tail.splice(0)) {
      const nBytes = sizeOf(record) + 1;
      if (nBytes >= nLeft) {
        pages.push([]);
        nLeft = PAGE_BYTES_MAX;
      }
      pages.at(-1)!.push(record);
      nLeft -= nBytes;
      this.#nBytes += nBytes;
    }
    for (const page of pages)
      this.cx.map(JOURNAL).set(`${this.#prefix}p${padded(this.#nPages++)}`, page);
    this.run.has_journal = true;
  }

  /**
   * Adds the new chunks to the ack, after all other changes. If they don't fit, the event reports a checkpoint with some
   * of them instead, and finds those stored when it returns.
   */
  async flush(): Promise<void> {
    if (this.#newChunks.size === 0) return;
    await this.load();
    const { cx } = this;
    const unstored = [...this.#newChunks].filter(([name]) => !this.#chunks.has(name));
    if (unstored.length === 0) return;
    const costOf = (chunk: string) => chunk.length + utf8Length(cx.key) + ENTRY_OVERHEAD_BYTES;
    const nBytes = unstored.reduce((sum, [, chunk]) => sum + costOf(chunk), 0);
    this.#nBytes += nBytes;
    if (nBytes + sizeOf([cx.effects, cx.writes?.encode()]) <= ACK_BYTES_MAX) {
      for (const [name, chunk] of unstored) cx.map(JOURNAL).set(name, chunk);
      return;
    }
    cx.checkpoint = new Writes();
    let nLeft = SLICE_BYTES;
    for (const [name, value] of unstored) {
      nLeft -= costOf(value);
      if (nLeft >= 0)
        cx.checkpoint.set(JOURNAL.name, name, { name, version: ENTRY_VERSION, value });
    }
  }

  get #prefix(): string {
    return (this.#knownPrefix ??= `${token(this.run.id)}/${padded(this.run.generation ?? 0)}/`);
  }

  #chunkNames({ hash, bytes }: { hash: string; bytes: number }): string[] {
    return Array.from(
      { length: Math.ceil(bytes / CHUNK_BYTES) },
      (_, index) => `${this.#prefix}v${hash}${padded(index)}`,
    );
  }
}

/** A record's value for a JSON text. */
export function valueOf(json: string): StoredValue | undefined {
  return json === "null" ? undefined : { json };
}

/** The record of a finished step. */
export function recordOf(step: StoredStep): StoredRecord {
  const { name, state, result = null, error = "", started_ms, duration_ms, input_hash } = step;
  const isFailure = state === "failed" || state === "cancelled";
  return {
    name,
    kind: "step",
    outcome: isFailure ? state : "succeeded",
    started_ms,
    duration_ms,
    value: valueOf(stringify(isFailure ? error : result)),
    input_hash,
    outcome_unknown: (isFailure && step.outcome_unknown) || undefined,
  };
}

function sizeOf(value: unknown): number {
  return utf8Length(stringify(value));
}
