// One key's runs, queue, signals and expiries, as one event sees them. All changes commit with that event's ack.

import { utf8Length } from "#platform";
import type { KeyMap } from "../call-maps.js";
import type { Delivery } from "../delivery.js";
import { Fatal } from "../errors.js";
import { type Json, copy, parse, stringify } from "../json.js";
import { MapType } from "../map.js";
import type { ReplyBody } from "../protocol.js";
import { deadlineOf } from "../ticket.js";
import { Writes } from "../writes.js";
import {
  CANCEL_TIMER_PREFIX,
  ENTRY_VERSION,
  EXPIRY_TIMER,
  type Expiry,
  OPEN_RUN_ENTRY,
  QUEUED_RUNS_MAX,
  type QueuedRun,
  REQUEST_MS_MAX,
  RUN_HEADER,
  RUN_KEPT_MS,
  type RunEnding,
  SIGNALS_MAX,
  SIGNALS_TIMER,
  SIGNAL_BYTES_MAX,
  type StoredRecord,
  type StoredRun,
  type StoredSignal,
  TERMINATE_TIMER_PREFIX,
  TOMBSTONE_KEPT_MS,
  WAKE_TIMER,
  describeRun,
  padded,
  token,
} from "./format.js";
import { type Definitions, receives } from "./types.js";

/** Bulk work is cut into slices, so that each fits into one ack. */
export const SLICE_BYTES = 512 << 10;
const SLICE_ENTRIES = 500;
const SLICE_RUNS = 16;
/** The size of an entry's name and framing in an ack, rounded up. */
export const ENTRY_OVERHEAD_BYTES = 128;
/** A scan often ends early, so it reads small pages. */
const SCAN_ENTRIES = 64;

const OPEN_RUN = reservedMap<StoredRun>("tidings.run");
const RUNS = reservedMap<StoredRun>("tidings.runs");
const QUEUE = reservedMap<QueuedRun>("tidings.queue");
const FAILED = reservedMap<null>("tidings.failed");
const SIGNALS = reservedMap<StoredSignal>("tidings.signals");
const EXPIRY = reservedMap<Expiry>("tidings.expiry");
export const JOURNAL = reservedMap<StoredRecord[] | string>("tidings.journal");

export const CANCELLED_IN_QUEUE: RunEnding = {
  state: "cancelled",
  error: "the run was cancelled before it began",
};

export class RunStore {
  /** This event's ticket, if a caller waits for its reply. */
  readonly ticket: string | undefined;

  constructor(
    readonly cx: Delivery,
    readonly definitions: Definitions,
  ) {
    const { ticket, asked_ms = 0 } = cx.event;
    this.ticket = ticket && `${ticket}.${asked_ms + REQUEST_MS_MAX}`;
    // The caller keeps waiting, unless `answer` replaces this.
    if (ticket) cx.effects.reply_later = { within_ms: REQUEST_MS_MAX, services: [] };
  }

  nowMs(): number {
    return this.cx.now().getTime();
  }

  /** Call it before changing the open run. */
  async openRun(): Promise<StoredRun | undefined> {
    const delivered = this.cx.row?.openRun;
    if (delivered) return OPEN_RUN.codec.decode(1, delivered).state;
    return this.cx.map(OPEN_RUN).get(OPEN_RUN_ENTRY);
  }

  /** A queued or finished run. */
  otherRun(runToken: string): Promise<StoredRun | undefined> {
    return this.cx.map(RUNS).get(runToken);
  }

  save(run: StoredRun): void {
    if (run.state === "open") this.cx.map(OPEN_RUN).set(OPEN_RUN_ENTRY, run);
    else this.cx.map(RUNS).set(token(run.id), run);
  }

  /** Sets a reserved timer, or cancels it if there is no due time. */
  setTimer(name: string, dueMs: number | undefined): void {
    (this.cx.effects.timers ??= {})[name] =
      dueMs === undefined ? null : Math.max(dueMs - this.nowMs(), 0);
  }

  /** The pending cancellation that affects a run. */
  cancellationOf({ id, parent }: StoredRun): "cancel" | "terminate" | undefined {
    const timers = this.cx.row?.cancellations;
    if (!timers) return undefined;
    const tokens = parent ? [token(id), parent] : [token(id)];
    const has = (prefix: string) => tokens.some((it) => timers.includes(prefix + it));
    if (has(TERMINATE_TIMER_PREFIX)) return "terminate";
    return has(CANCEL_TIMER_PREFIX) ? "cancel" : undefined;
  }

  answer(ticket: string | undefined, body: ReplyBody): void {
    const { effects } = this.cx;
    if (!ticket) return;
    if (ticket === this.ticket) {
      delete effects.reply_later;
      if (body.failure) effects.reply_failure = body.failure;
      else effects.reply = body.reply;
    } else if (this.nowMs() < deadlineOf(ticket)) {
      (effects.ticket_replies ??= []).push({ ticket, ...body });
    }
  }

  fail(ticket: string | undefined, error: string): void {
    this.answer(ticket, { failure: { outcome: "failed", error } });
  }

  /** Answers with a finished run's result or error. */
  answerWith(ticket: string | undefined, { state, result = null, error = "" }: StoredRun): void {
    const hasFailed = state === "failed" || state === "cancelled";
    this.answer(ticket, hasFailed ? { failure: { outcome: state, error } } : { reply: result });
  }

  /** Throws `Fatal` if the queue is full. */
  async enqueue(run: StoredRun, open: StoredRun): Promise<void> {
    const queue = this.cx.map(QUEUE);
    if ((await queue.size()) >= QUEUED_RUNS_MAX)
      throw new Fatal(
        `the queue behind ${describeRun(open)} is full at ${QUEUED_RUNS_MAX} runs; redrive this event later`,
      );
    await append(queue, { run: token(run.id), parent: run.parent });
  }

  /**
   * Cancels the queued runs that have this token or this parent. One ack can end only a few, so checkpoints first mark
   * the others, which end when they leave the queue.
   */
  async cancelQueued(target: string): Promise<void> {
    const { cx } = this;
    const queued = (await cx.map(QUEUE).range()).filter(
      ([, { run, parent }]) => run === target || parent === target,
    );
    const runs = await cx.map(RUNS).getAll(queued.map(([, { run }]) => run));
    let nBytes = 0;
    for (const run of runs.slice(SLICE_RUNS)) {
      if (!run || run.cancellation || nBytes > SLICE_BYTES) continue;
      const name = token(run.id);
      const value = RUNS.codec.encode({ ...run, cancellation: "requested" }, []);
      (cx.checkpoint ??= new Writes()).set(RUNS.name, name, {
        name,
        version: ENTRY_VERSION,
        value,
      });
      nBytes += utf8Length(stringify(value)) + utf8Length(cx.key) + ENTRY_OVERHEAD_BYTES;
    }
    if (cx.checkpoint) return;
    for (const [name] of queued.slice(0, SLICE_RUNS)) cx.map(QUEUE).delete(name);
    for (const run of runs.slice(0, SLICE_RUNS))
      if (run) await this.finish(run, CANCELLED_IN_QUEUE);
  }

  /** Answers a run's callers, keeps its result for a day, and opens the next run. */
  async finish(run: StoredRun, ending: RunEnding): Promise<void> {
    const { tickets = [], signal_tickets = [] } = run;
    const wasOpen = run.state === "open";
    const runToken = token(run.id);
    const finished_ms = this.nowMs();
    Object.assign(run, ending, {
      finished_ms,
      wait: undefined,
      tickets: undefined,
      signal_tickets: undefined,
    });
    const nFitting =
      tickets.length > 1 ? SLICE_BYTES / utf8Length(stringify(run.result ?? null)) : 1;
    tickets.forEach((ticket, index) => {
      if (index < nFitting) this.answerWith(ticket, run);
      else
        this.fail(
          ticket,
          `the result of ${describeRun(run)} is too large for this many callers; fetch it with a run handle`,
        );
    });
    for (const ticket of signal_tickets)
      this.fail(ticket, `${describeRun(run)} ended without replying to the signal`);
    for await (const [name, signal] of this.signals()) {
      const isOwn = signal.run
        ? signal.run === runToken
        : wasOpen && (!signal.expires_ms || this.mayReceive(run, signal));
      if (!isOwn) continue;
      this.removeSignal(name);
      this.dropSignal(signal, run);
    }
    this.cx.map(RUNS).set(runToken, run);
    if (ending.state === "failed") this.cx.map(FAILED).set(runToken, null);
    await this.addExpiry("run", finished_ms + RUN_KEPT_MS, runToken, run.generation);
    if (wasOpen) await this.#openNext();
  }

  /** The buffered signals, oldest first. */
  signals(): AsyncGenerator<[name: string, signal: StoredSignal], void> {
    return scan(this.cx.map(SIGNALS));
  }

  removeSignal(name: string): void {
    this.cx.map(SIGNALS).delete(name);
  }

  /** Fails the caller of a signal whose run has ended. */
  dropSignal({ ticket }: StoredSignal, run: StoredRun): void {
    this.fail(ticket, `${describeRun(run)} ended without receiving the signal`);
  }

  /** Throws `Fatal` if the signal is too large or the buffer is full. An early signal has no run. */
  async buffer(signal: StoredSignal, run: StoredRun | undefined): Promise<void> {
    const signals = this.cx.map(SIGNALS);
    const subject = `cannot buffer the signal for ${run ? describeRun(run) : "a run that has not started"}`;
    const nBytes = utf8Length(stringify(signal));
    if (nBytes > SIGNAL_BYTES_MAX)
      throw new Fatal(
        `${subject}: it has ${nBytes} bytes, and the limit is ${SIGNAL_BYTES_MAX}; redrive it once the run is waiting for it`,
      );
    if ((await signals.size()) >= SIGNALS_MAX)
      throw new Fatal(
        `${subject}: the signal buffer is full at ${SIGNALS_MAX} signals; redrive it once the run has received some`,
      );
    await append(signals, signal);
    if (run) return;
    for await (const [, { expires_ms }] of this.signals())
      if (expires_ms) return this.setTimer(SIGNALS_TIMER, expires_ms);
  }

  /** Dead-letters the early signals whose run has not started in time. */
  async expireSignals(nowMs: number): Promise<void> {
    const open = await this.openRun();
    let nBytes = 0;
    for await (const [name, signal] of this.signals()) {
      const { topic, offset, id, type, json, run, ticket, expires_ms } = signal;
      if (!expires_ms) continue;
      if (expires_ms > nowMs || nBytes > SLICE_BYTES)
        return this.setTimer(SIGNALS_TIMER, expires_ms);
      nBytes +=
        utf8Length(stringify(signal)) + 2 * (utf8Length(this.cx.key) + ENTRY_OVERHEAD_BYTES);
      const target = await this.targetOf(signal, open);
      if (target && !target.finished_ms && this.mayReceive(target, signal)) {
        this.cx.map(SIGNALS).set(name, { ...signal, expires_ms: undefined });
        continue;
      }
      const error = `no run started within an hour of the signal ${topic}@${offset}; start the run, then redrive the signal`;
      const headers = run ? { [RUN_HEADER]: run } : undefined;
      (this.cx.effects.dead_letters ??= []).push({
        id,
        type,
        data: parse(json) as Json,
        headers,
        error,
      });
      this.removeSignal(name);
      this.fail(ticket, error);
    }
  }

  /** The run that a signal names, or else the open run. */
  async targetOf(
    { run }: StoredSignal,
    open: StoredRun | undefined,
  ): Promise<StoredRun | undefined> {
    return !run || (open && run === token(open.id)) ? open : this.otherRun(run);
  }

  /** Whether this key remembers an earlier run. */
  async hasHistory(): Promise<boolean> {
    return (await this.cx.map(EXPIRY).size()) > 0;
  }

  async addExpiry(expiry: Expiry, dueMs: number, runToken: string, generation = 0): Promise<void> {
    const expiries = this.cx.map(EXPIRY);
    let firstMs = Infinity;
    // Only journals can precede a tombstone, and they are deleted promptly.
    for (const [name, other] of await expiries.range({ limit: SCAN_ENTRIES })) {
      if (other === "tombstone" && expiry === "run") expiries.delete(name);
      else firstMs = Math.min(firstMs, parseInt(name));
    }
    expiries.set(`${padded(dueMs)}/${runToken}/${padded(generation)}`, expiry);
    if (dueMs < firstMs) this.setTimer(EXPIRY_TIMER, dueMs);
  }

  /** Deletes one slice of the expired runs and journals. */
  async expire(nowMs: number): Promise<void> {
    const [expiries, journal] = [this.cx.map(EXPIRY), this.cx.map(JOURNAL)];
    let nLeft = SLICE_ENTRIES;
    let lastRun: string | undefined;
    for await (const [name, expiry] of scan(expiries)) {
      const [due, runToken = "", generation] = name.split("/");
      if (Number(due) > nowMs || nLeft <= 0) return this.setTimer(EXPIRY_TIMER, Number(due));
      if (expiry !== "tombstone") {
        const prefix = expiry === "run" ? `${runToken}/` : `${runToken}/${generation}/`;
        const entries = await journal.range({ prefix, limit: nLeft });
        for (const [entry] of entries) journal.delete(entry);
        nLeft -= entries.length;
        if (nLeft === 0) return this.setTimer(EXPIRY_TIMER, 0);
      }
      if (expiry === "run") {
        this.cx.map(RUNS).delete(runToken);
        this.cx.map(FAILED).delete(runToken);
      }
      expiries.delete(name);
      nLeft -= 3;
      lastRun = expiry === "run" ? runToken : undefined;
    }
    const hasSignals = [...this.definitions.values()].some(
      ({ options }) => options.receives?.length,
    );
    if (lastRun && hasSignals)
      await this.addExpiry("tombstone", nowMs + TOMBSTONE_KEPT_MS, lastRun);
  }

  /** If this instance lacks the workflow, another version may receive the signal. */
  mayReceive(run: StoredRun, { type }: StoredSignal): boolean {
    const definition = this.definitions.get(run.workflow);
    return !definition || receives(definition, type);
  }

  async #openNext(): Promise<void> {
    const queue = this.cx.map(QUEUE);
    const [first] = await queue.range({ limit: 1 });
    const next = first && (await this.otherRun(first[1].run));
    this.setTimer(WAKE_TIMER, next ? 0 : undefined);
    if (!next) return this.cx.map(OPEN_RUN).delete(OPEN_RUN_ENTRY);
    queue.delete(first[0]);
    this.cx.map(RUNS).delete(first[1].run);
    // It was cancelled while it was queued, so it must end without running any code.
    if (this.cancellationOf(next)) next.cancellation = "requested";
    this.save({ ...next, state: "open", dequeued_ms: this.nowMs() });
  }
}

/** Its values need no validation, and keep the fields that a newer library has added without raising the version. */
function reservedMap<Value>(name: string): MapType<string, Value> {
  return new MapType<string, Value>(name, "string", {
    version: ENTRY_VERSION,
    decode: (version, json) => {
      if (version > ENTRY_VERSION)
        throw new Error(
          `it has version ${version}, but this library reads workflow entries only up to version ${ENTRY_VERSION}; upgrade the tidings library in this service`,
        );
      // The JSON may belong to an earlier ack that is not sent yet.
      return { state: copy(json) as Value, unchanged: json, unknown: [] };
    },
    encode: (value) => value as Json,
  });
}

async function* scan<Value>(map: KeyMap<string, Value>): AsyncGenerator<[string, Value], void> {
  for (let after: string | undefined; ;) {
    const page = await map.range({ after, limit: SCAN_ENTRIES });
    for (const entry of page) yield entry;
    if (page.length < SCAN_ENTRIES) return;
    after = page.at(-1)![0];
  }
}

async function append<Value>(map: KeyMap<string, Value>, value: Value): Promise<void> {
  const [last] = await map.range({ reverse: true, limit: 1 });
  map.set(padded(last ? Number(last[0]) + 1 : 0), value);
}
