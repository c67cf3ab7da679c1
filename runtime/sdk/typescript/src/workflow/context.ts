// The object behind `wf`: what each operation records, and what ends each kind of wait.

import { randomUUID } from "#platform";
import type { EmitOptions } from "../cx.js";
import type { Delivery } from "../delivery.js";
import { AskFailed, StepCancelled, Unstorable } from "../errors.js";
import { type EventType, type RequestType, encodeEvent } from "../event.js";
import { encodeInput } from "../input.js";
import { type Json, parse, stringify } from "../json.js";
import type { Schema } from "../schema.js";
import { checkReplayed, decodeResult, encodeResult } from "../step-values.js";
import type { AnyStepOptions } from "../steps.js";
import { type ServiceRef, nameOf } from "../ticket.js";
import { type Duration, millis } from "../time.js";
import {
  type Requests,
  changedRequests,
  encodeRequests,
  forwardCancellation,
  send,
  settle,
} from "./asks.js";
import {
  type AskResult,
  type Operation,
  REQUEST_MS_MAX,
  SIGNALS_MAX,
  type StoredRecord,
  type StoredSignal,
  type Wait,
  token,
} from "./format.js";
import { valueOf } from "./journal.js";
import { onceCx } from "./once.js";
import { type Replay, uncatchable } from "./replay.js";
import type { RunStore } from "./store.js";
import {
  type AskOptions,
  type Definition,
  type OnceCx,
  type ReceiveOptions,
  type Workflow,
  receives,
} from "./types.js";

/** Draining a whole buffer at once could exceed the timeout, or the steps and bytes that one event may have. */
const SIGNALS_PER_EVENT = 32;

/** What the waking event brings to a run. */
export interface Trigger {
  /** The wake timer's due time, if it has fired. */
  readonly dueMs?: number;
  /** Cleared when a `receive` takes it. */
  signal?: StoredSignal | undefined;
  /** The open ask's results. */
  readonly results?: AskResult[];
  /** Whether an earlier event has stored a cancellation. A newer one must not change how a retry sees the results. */
  readonly wasCancelling?: boolean;
}

/** {@link Workflow} documents and types these members. */
export class WorkflowContext implements Record<keyof Workflow, unknown> {
  readonly #cx: Delivery;
  readonly #store: RunStore;
  readonly #replay: Replay;
  readonly #definition: Definition;
  readonly #trigger: Trigger;
  /** The signals that `reply` accepts. */
  readonly #requests = new Map<object, { record: StoredRecord; schema: Schema }>();
  #nTaken = 0;

  constructor(store: RunStore, replay: Replay, definition: Definition, trigger: Trigger) {
    this.#cx = store.cx;
    this.#store = store;
    this.#replay = replay;
    this.#definition = definition;
    this.#trigger = trigger;
  }

  get key() {
    return this.#cx.key;
  }
  get runId() {
    return this.#replay.run.id;
  }
  get service() {
    return this.#cx.service;
  }
  get resources() {
    return this.#cx.resources;
  }
  get log() {
    return this.#cx.log;
  }
  get signal(): AbortSignal {
    return AbortSignal.any([this.#cx.signal, this.#replay.signal]);
  }

  progress(done: number, total?: number, message?: string): void {
    this.#cx.progress(done, total, message);
  }

  step(name: string, call: (key: string) => unknown, options?: AnyStepOptions): Promise<unknown> {
    return this.#replay.step(name, call, options);
  }

  async now(name: string): Promise<Date> {
    return new Date(await this.#value(name, () => this.#store.nowMs()));
  }

  random(name: string): Promise<number> {
    return this.#value(name, Math.random);
  }

  uuid(name: string): Promise<string> {
    return this.#value(name, () => randomUUID());
  }

  patched(name: string): Promise<boolean> {
    return this.#value(name, () => !this.#replay.isBehind);
  }

  once(
    name: string,
    call: (cx: OnceCx<unknown>) => unknown,
    { result: schema }: { result?: Schema } = {},
  ): Promise<unknown> {
    const replay = this.#replay;
    const read = ({ value }: StoredRecord) => {
      const json = replay.journal.read(value);
      if (schema) orRefuse(misfit(name), () => checkReplayed(schema, json));
      return schema ? decodeRecorded(name, schema, json) : json;
    };
    const perform = async () => {
      let isOpen = true;
      const cx = onceCx(() => {
        if (isOpen) return this.#cx;
        const error = new Unstorable(
          `the context of the once "${name}" was used after it had ended; use another once`,
        );
        void replay.abort(error);
        throw error;
      });
      const begun = this.#begin(name, "once");
      const result = await replay.inside(name, () => call(cx));
      isOpen = false;
      const json = orRefuse(`cannot record the result of the once "${name}"`, () =>
        encodeResult(result, schema),
      );
      const record = this.#finish(begun, "succeeded", json);
      replay.add(record);
      return read(record);
    };
    return replay.once(name, (record) => (record ? read(record) : perform()));
  }

  emit(name: string, type: EventType, data: unknown, options?: EmitOptions): Promise<void> {
    return this.#effect(name, () => this.#cx.emit(type, data, options));
  }

  reply(signal: object, value: unknown): Promise<void> {
    const request = this.#requests.get(signal);
    if (!request)
      return this.#replay.abort(
        new Unstorable("wf.reply needs a signal from wf.receive whose type declares a reply"),
      );
    const { name, ticket } = request.record;
    return this.#effect(`${name}/reply`, () => {
      const { run } = this.#replay;
      const reply = orRefuse(`cannot encode the reply to "${name}"`, () =>
        encodeInput(request.schema, value, "reply"),
      );
      if (!ticket || !run.signal_tickets?.includes(ticket)) return;
      run.signal_tickets = run.signal_tickets.filter((other) => other !== ticket);
      this.#store.answer(ticket, { reply });
    });
  }

  sleep(name: string, duration: Duration): Promise<void> {
    return this.#sleep(name, () => duration);
  }

  sleepUntil(name: string, time: Date): Promise<void> {
    return this.#sleep(name, () => Math.max(time.getTime() - this.#store.nowMs(), 0));
  }

  receive(
    name: string,
    oneOrMore: EventType | EventType[],
    { timeout, until, where }: ReceiveOptions<EventType> = {},
  ): Promise<unknown> {
    const types = Array.isArray(oneOrMore) ? oneOrMore : [oneOrMore];
    const typeNamed = (wanted: string | undefined) => types.find(({ type }) => type === wanted);
    const matches = (signal: StoredSignal) => {
      const type = typeNamed(signal.type);
      if (!type || (signal.run && signal.run !== token(this.runId))) return false;
      try {
        return !where || where(decodeRecorded(name, type.data, parse(signal.json) as Json));
      } catch (error) {
        throw uncatchable(error, `the filter of "${name}"`);
      }
    };
    const resolve = async (open: Wait | undefined) => {
      if (types.length === 0) throw new Unstorable(`the receive "${name}" needs a signal type`);
      const undeclared = types.find(({ type }) => !receives(this.#definition, type));
      if (undeclared)
        throw new Unstorable(
          `"${name}" cannot receive ${undeclared.type}; add that type to the workflow's \`receives\``,
        );
      const wait = open ?? this.#beginReceive(name, timeout, until);
      wait.types = types.map(({ type }) => type);
      const latestMs = (until && wait.until_ms) ?? Infinity;
      const signal = await this.#takeSignal(wait, (it) => it.arrived_ms <= latestMs && matches(it));
      if (!signal) return this.#suspendUnlessDue(wait, open, "timed_out");
      const { type, json, ticket } = signal;
      if (ticket) this.#keepTicket(ticket);
      return { ...this.#finish(wait, "succeeded", json), type, ticket };
    };
    return this.#replay.wait(name, "receive", resolve, (record) => {
      if (record.outcome === "cancelled") throw new StepCancelled(name);
      if (record.outcome === "timed_out" && (timeout ?? until) !== undefined) return undefined;
      const type = typeNamed(record.type);
      if (!type)
        throw new Unstorable(
          `the receive "${name}" ended with ${record.type ?? "a timeout"}, which it no longer expects; restore that, and guard the change with wf.patched`,
        );
      const signal = {
        type: type.type,
        data: decodeRecorded(name, type.data, this.#replay.journal.read(record.value)),
      };
      if (type.reply) this.#requests.set(signal, { record, schema: type.reply });
      return signal;
    });
  }

  ask(
    name: string,
    service: ServiceRef,
    type: RequestType,
    data: unknown,
    options: AskOptions = {},
  ): Promise<unknown> {
    return this.#ask(
      name,
      nameOf(service),
      type,
      [data],
      options,
      (results) => repliesOf(results)[0],
    );
  }

  askAll(
    name: string,
    service: ServiceRef,
    type: RequestType,
    data: Iterable<unknown>,
    options: AskOptions = {},
  ): Promise<unknown> {
    return this.#ask(name, nameOf(service), type, [...data], options, repliesOf);
  }

  askAllSettled(
    name: string,
    service: ServiceRef,
    type: RequestType,
    data: Iterable<unknown>,
    options: AskOptions = {},
  ): Promise<unknown> {
    return this.#ask(name, nameOf(service), type, [...data], options, (results) => {
      const failure = results.find((result) => result instanceof AskFailed);
      if (failure) this.#replay.noteFailure(failure);
      return results;
    });
  }

  continueAsNew(input: unknown): Promise<never> {
    return this.#replay.alone("continueAsNew", async (yieldOnce) => {
      this.#replay.checkCaughtUp("continueAsNew");
      const { key, data } = orRefuse("cannot encode the input of continueAsNew", () =>
        encodeEvent(this.#definition.type, input, {}),
      );
      if (key !== this.key)
        throw new Unstorable(
          `continueAsNew cannot change the key to ${JSON.stringify(key)}; emit a start event instead`,
        );
      await yieldOnce();
      return this.#replay.stop({ kind: "continued", json: stringify(data) });
    });
  }

  #value<T>(name: string, make: () => T): Promise<T> {
    return this.#replay.step(name, make, {}, true) as Promise<T>;
  }

  #effect(name: string, apply: () => void): Promise<void> {
    return this.#replay.once(name, (record) => {
      if (record) return;
      apply();
      this.#replay.add(this.#finish(this.#begin(name, "once"), "succeeded"));
    });
  }

  #sleep(name: string, duration: () => Duration): Promise<void> {
    // Untyped code may omit the duration, which must be rejected instead of meaning forever.
    const resolve = (open: Wait | undefined) =>
      this.#suspendUnlessDue(
        open ?? this.#begin(name, "sleep", duration() ?? NaN),
        open,
        "succeeded",
      );
    return this.#replay.wait(name, "sleep", resolve, ({ outcome }) => {
      if (outcome === "cancelled") throw new StepCancelled(name);
    });
  }

  async #suspendUnlessDue(
    wait: Wait,
    open: Wait | undefined,
    ifDue: StoredRecord["outcome"],
  ): Promise<StoredRecord> {
    const { dueMs } = this.#trigger;
    // A receive can also be woken early, to drain its buffer.
    const isDue =
      dueMs !== undefined && (wait.kind === "sleep" || dueMs >= (wait.until_ms ?? Infinity));
    if (open && isDue) return this.#finish(wait, ifDue);
    // A signal that was not taken may still be dead-lettered, so its event must not carry the compensation.
    if (this.#replay.isCancelling && !this.#trigger.signal) return this.#finish(wait, "cancelled");
    return this.#replay.stop({ kind: "waiting", wait });
  }

  async #takeSignal(
    wait: Wait,
    matches: (signal: StoredSignal) => boolean,
  ): Promise<StoredSignal | undefined> {
    for await (const [name, signal] of this.#store.signals()) {
      if (!matches(signal)) continue;
      if (++this.#nTaken > SIGNALS_PER_EVENT)
        return this.#replay.stop({ kind: "waiting", wait, isReady: true });
      this.#store.removeSignal(name);
      return signal;
    }
    const { signal } = this.#trigger;
    if (!signal || !matches(signal)) return undefined;
    this.#trigger.signal = undefined;
    return signal;
  }

  /** The limit keeps an endless loop that never replies from outgrowing its entry. */
  #keepTicket(ticket: string): void {
    const tickets = (this.#replay.run.signal_tickets ??= []);
    if (tickets.push(ticket) > SIGNALS_MAX)
      this.#store.fail(
        tickets.shift(),
        `the run has left more than ${SIGNALS_MAX} signals without a reply`,
      );
  }

  #ask(
    name: string,
    service: string,
    type: RequestType,
    data: unknown[],
    { timeout = REQUEST_MS_MAX }: AskOptions,
    unwrap: (results: unknown[]) => unknown,
  ): Promise<unknown> {
    const replay = this.#replay;
    let encoded: Requests | undefined;
    const encode = () => (encoded ??= encodeRequests(service, type, data));
    const resolve = async (open: Wait | undefined) => {
      const { requests, hash } = encode();
      const wait = open ?? this.#begin(name, "ask", timeout);
      const context = token(`${replay.keyPrefix}\n${name}\n${wait.started_ms}\n${hash}`);
      if (open && open.token !== context) throw changedRequests(name);
      const results = data.length === 0 ? [] : open && this.#trigger.results;
      if (results)
        return {
          ...this.#finish(wait, this.#outcomeOf(results), stringify(results)),
          input_hash: hash,
        };
      if (replay.isCancelling) {
        if (!open) return this.#finish(wait, "cancelled");
        await forwardCancellation(this.#cx, open.service ?? service, requests, context);
      } else if (!open) {
        const timeoutMs = Math.min(millis(timeout), REQUEST_MS_MAX);
        Object.assign(wait, {
          service,
          types: [type.type],
          token: context,
          until_ms: wait.started_ms + timeoutMs,
        });
        send(this.#store, type, requests, context, timeoutMs);
      }
      return replay.stop({ kind: "waiting", wait });
    };
    return replay.wait(name, "ask", resolve, ({ outcome, value, input_hash }) => {
      if (input_hash && input_hash !== encode().hash) throw changedRequests(name);
      const stored = (replay.journal.read(value) ?? []) as unknown as AskResult[];
      const results = settle(name, stored, (reply) => decodeRecorded(name, type.reply, reply));
      if (outcome === "cancelled") throw new StepCancelled(name, results);
      if (results.length !== data.length) throw changedRequests(name);
      return unwrap(results);
    });
  }

  #outcomeOf(results: AskResult[]): StoredRecord["outcome"] {
    if (
      this.#trigger.wasCancelling &&
      this.#replay.isCancelling &&
      results.some(({ outcome }) => outcome === "cancelled")
    )
      return "cancelled";
    return results.every(({ outcome }) => outcome === "replied") ? "succeeded" : "failed";
  }

  #beginReceive(name: string, timeout: Duration | undefined, until: Date | undefined): Wait {
    if (typeof timeout === "number" && timeout < 0)
      throw new Unstorable(
        `the receive "${name}" has a negative timeout; pass a fixed deadline as \`until\``,
      );
    if (until === undefined) return this.#begin(name, "receive", timeout);
    if (timeout !== undefined)
      throw new Unstorable(`the receive "${name}" has both timeout and until; choose one`);
    const until_ms = orRefuse(`the receive "${name}" needs a valid Date as \`until\``, () =>
      millis(until.getTime()),
    );
    return { ...this.#begin(name, "receive"), until_ms };
  }

  #begin(name: string, kind: Operation, duration?: Duration): Wait {
    const started_ms = this.#store.nowMs();
    if (duration === undefined) return { name, kind, started_ms };
    const ms = orRefuse(`the ${kind} "${name}" has an invalid time`, () => millis(duration));
    return { name, kind, started_ms, until_ms: started_ms + ms };
  }

  #finish(
    { name, kind, started_ms }: Wait,
    outcome: StoredRecord["outcome"],
    json = "null",
  ): StoredRecord {
    const duration_ms = Math.max(this.#store.nowMs() - started_ms, 0);
    return { name, kind, outcome, started_ms, duration_ms, value: valueOf(json) };
  }
}

/** Turns any error into a broken rule. */
export function orRefuse<T>(message: string, work: () => T): T {
  try {
    return work();
  } catch (cause) {
    throw new Unstorable(message, { cause });
  }
}

function decodeRecorded(name: string, schema: Schema, json: Json): unknown {
  return orRefuse(misfit(name), () => decodeResult(schema, json));
}

function misfit(name: string): string {
  return `the recorded value of "${name}" does not match its schema; deploy a schema that accepts it`;
}

function repliesOf(results: unknown[]): unknown[] {
  const failure = results.find((result) => result instanceof AskFailed);
  if (failure) throw failure;
  return results;
}
