// The object behind `wf`: what each operation records, and what ends each kind of wait.

import { randomUUID } from "#platform";
import type { EmitOptions } from "../cx.js";
import type { Delivery } from "../delivery.js";
import { AskFailed, Diverged, StepCancelled, Unstorable } from "../errors.js";
import { type EventType, type RequestType, encodeEvent } from "../event.js";
import { encodeInput } from "../input.js";
import { type Json, copy, parse } from "../json.js";
import type { NewWait, OpenWait, RunRecord, RunSignal } from "../protocol.js";
import type { Schema } from "../schema.js";
import { checkReplayed, decodeResult, encodeResult } from "../step-values.js";
import type { RunScope } from "../step-caller.js";
import type { AnyStepOptions } from "../steps.js";
import { type ServiceRef, nameOf } from "../ticket.js";
import { type Duration, millis, optionalMillis } from "../time.js";
import {
  changedRequests,
  checkNoDeadlock,
  encodeRequests,
  hashKeys,
  keysOf,
  settle,
} from "./asks.js";
import { onceCx } from "./once.js";
import { Signals } from "./pages.js";
import { type Replay, uncatchable } from "./replay.js";
import {
  type AskOptions,
  type Definition,
  type Definitions,
  type OnceCx,
  type ReceiveOptions,
  type Workflow,
  receives,
} from "./types.js";
import { type Branch, Waits } from "./waits.js";

/** Draining a whole buffer at once could exceed the timeout, or the steps and bytes that one event may have. */
const SIGNALS_PER_EVENT = 32;

type Deadline = Pick<NewWait, "timeout_ms" | "until_ms">;

/** {@link Workflow} documents and types these members. */
export class WorkflowContext implements Record<keyof Workflow, unknown> {
  readonly #cx: Delivery;
  readonly #replay: Replay;
  readonly #definition: Definition;
  readonly #definitions: Definitions;
  readonly #waits: Waits;
  #signals: Signals | undefined;
  /** The signals that `reply` accepts. */
  #requests: Map<object, { record: RunRecord; schema: Schema }> | undefined;
  #nTaken = 0;

  constructor(cx: Delivery, replay: Replay, definition: Definition, definitions: Definitions) {
    this.#cx = cx;
    this.#replay = replay;
    this.#definition = definition;
    this.#definitions = definitions;
    this.#waits = new Waits(replay);
  }

  get key() {
    return this.#cx.key;
  }
  get runId() {
    return this.#replay.activation.run;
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
    return new Date(await this.#value(name, () => this.#cx.now().getTime()));
  }

  random(name: string): Promise<number> {
    return this.#value(name, Math.random);
  }

  uuid(name: string): Promise<string> {
    return this.#value(name, () => randomUUID());
  }

  patched(name: string): Promise<boolean> {
    const { guard } = this.#replay;
    const { position } = guard;
    return this.#value(name, () => !guard.isBehind(position) && !guard.mayBeRepeating, "patch");
  }

  async deprecatePatch(name: string): Promise<void> {
    const { guard } = this.#replay;
    const { position } = guard;
    const diverged = () =>
      new Diverged(
        `it needs the code from before the patch "${name}"; restore that branch and wf.patched until such runs have ended`,
      );
    const answer = () => {
      if (guard.isBehind(position)) throw diverged();
      return true;
    };
    if (!(await this.#value(name, answer))) await this.#replay.abort(diverged());
  }

  once(
    name: string,
    call: (cx: OnceCx<unknown>) => unknown,
    { result: schema }: { result?: Schema } = {},
  ): Promise<unknown> {
    const replay = this.#replay;
    const read = (json: Json = null) => {
      if (!schema) return copy(json);
      orRefuse(misfit(name), () => checkReplayed(schema, json), Diverged);
      return decodeRecorded(name, schema, json);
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
      const result = await call(cx);
      isOpen = false;
      return orRefuse(`cannot record the result of the once "${name}"`, () =>
        parse(encodeResult(result, schema)),
      ) as Json;
    };
    return replay.once(name, perform, read);
  }

  emit(name: string, type: EventType, data: unknown, options?: EmitOptions): Promise<void> {
    return this.#replay.effect(name, () => this.#cx.emit(type, data, options));
  }

  reply(signal: object, value: unknown): Promise<void> {
    const request = this.#requests?.get(signal);
    if (!request)
      return this.#replay.abort(
        new Unstorable("wf.reply needs a signal from wf.receive whose type declares a reply"),
      );
    const { name, ticket } = request.record;
    const send = () => {
      const reply = orRefuse(`cannot encode the reply to "${name}"`, () =>
        encodeInput(request.schema, value, "reply"),
      );
      if (ticket) this.#replay.replies.push({ ticket, reply });
    };
    return this.#replay.effect(`${name}/reply`, send, true);
  }

  sleep(name: string, duration: Duration): Promise<unknown> {
    return this.#sleep(name, () => ({ timeout_ms: millis(duration) }));
  }

  sleepUntil(name: string, time: Date): Promise<unknown> {
    return this.#sleep(name, () => ({ until_ms: millis(Math.max(time.getTime(), 0)) }));
  }

  receive(
    name: string,
    oneOrMore: EventType | EventType[],
    { timeout, until, where }: ReceiveOptions<EventType> = {},
  ): Promise<unknown> {
    const types = Array.isArray(oneOrMore) ? oneOrMore : [oneOrMore];
    const typeNamed = (wanted: string | undefined) => types.find(({ type }) => type === wanted);
    const matches = (signal: RunSignal) => {
      const type = typeNamed(signal.type);
      if (!type || !where) return type !== undefined && !signal.leftover;
      try {
        return where(decodeRecorded(name, type.data, signal.data));
      } catch (error) {
        throw uncatchable(error, `the filter of "${name}"`);
      }
    };
    const kind = "receive";
    const describe = (open: OpenWait | undefined): NewWait => {
      if (types.length === 0) throw new Unstorable(`the receive "${name}" needs a signal type`);
      const undeclared = types.find(({ type }) => !receives(this.#definition, type));
      if (undeclared)
        throw new Unstorable(
          `"${name}" cannot receive ${undeclared.type}; add that type to the workflow's \`receives\``,
        );
      const deadline = open ? { until_ms: open.until_ms } : deadlineOf(name, timeout, until);
      return { name, kind, types: types.map(({ type }) => type), ...deadline };
    };
    const poll = async (open: OpenWait | undefined) => {
      const { until_ms } = describe(open);
      const latestMs = (until && until_ms) ?? Infinity;
      const signals = (this.#signals ??= new Signals(this.#cx, this.#replay.activation));
      const signal = await signals.find((next) => next.sent_ms <= latestMs && matches(next));
      if (signal && this.#nTaken >= SIGNALS_PER_EVENT) {
        branch.isReady = true;
      } else if (signal) {
        const { place, type, data, ticket } = signal;
        this.#nTaken += 1;
        signals.remove(signal);
        this.#replay.add({ name, kind, signal: place });
        branch.record = { name, kind, state: "succeeded", type, value: data, ticket };
      } else if (open?.timed_out) {
        this.#replay.add({ name, kind, timed_out: true });
        branch.record = { name, kind, state: "timed_out" };
      }
    };
    const read = (record: RunRecord) => {
      if (record.state === "cancelled") throw new StepCancelled(name);
      if (record.state === "timed_out" && (timeout ?? until) !== undefined) return undefined;
      const type = typeNamed(record.type);
      if (!type)
        throw new Diverged(
          `the receive "${name}" ended with ${record.type ?? "a timeout"}, which it no longer expects; restore that, and guard the change with wf.patched`,
        );
      const signal = {
        type: type.type,
        data: decodeRecorded(name, type.data, record.value ?? null),
      };
      if (type.reply) (this.#requests ??= new Map()).set(signal, { record, schema: type.reply });
      return signal;
    };
    const branch: Branch = { name, kind, poll, describe, read };
    return this.#waits.handle(branch);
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

  select(name: string, branches: Record<string, unknown>): Promise<unknown> {
    return this.#waits.select(name, branches);
  }

  join(...branches: unknown[]): Promise<unknown> {
    return this.#waits.join(branches);
  }

  continueAsNew(input: unknown): Promise<unknown> {
    return this.#waits.end("continueAsNew", () => {
      const { key, data } = orRefuse("cannot encode the input of continueAsNew", () =>
        encodeEvent(this.#definition.type, input, {}),
      );
      if (key !== this.key)
        throw new Unstorable(
          `continueAsNew cannot change the key to ${JSON.stringify(key)}; emit a start event instead`,
        );
      return { kind: "continued", input: data ?? null };
    });
  }

  #value<T>(name: string, make: () => T, role: RunScope["role"] = "value"): Promise<T> {
    return this.#replay.step(name, make, {}, role) as Promise<T>;
  }

  #sleep(name: string, deadline: () => Deadline): Promise<unknown> {
    return this.#waits.handle({
      name,
      kind: "sleep",
      describe: (open) => ({
        name,
        kind: "sleep",
        ...(open ? { until_ms: open.until_ms } : orRefuse(invalidTime("sleep", name), deadline)),
      }),
      read({ state }) {
        if (state === "cancelled") throw new StepCancelled(name);
      },
    });
  }

  #ask(
    name: string,
    service: string,
    type: RequestType,
    data: unknown[],
    { timeout }: AskOptions,
    unwrap: (results: unknown[]) => unknown,
  ): Promise<unknown> {
    const kind = "ask";
    const encode = () => encodeRequests(service, type, data);
    const describe = (_: unknown, isSent: boolean): NewWait => {
      const requests = encode();
      const wait: NewWait = { name, kind, service, types: [type.type], keys: keysOf(requests) };
      if (isSent) return wait;
      const timeout_ms = orRefuse(invalidTime(kind, name), () => optionalMillis(timeout));
      checkNoDeadlock(this.#cx, this.#definitions, type, requests);
      this.#cx.offerSchema(type);
      return { ...wait, timeout_ms, requests };
    };
    const read = (record: RunRecord) => {
      if (record.input_hash && record.input_hash !== hashKeys(encode()))
        throw changedRequests(name);
      const results = settle(record, (reply) => decodeRecorded(name, type.reply, reply));
      if (record.state === "cancelled") throw new StepCancelled(name, results);
      if (results.length !== data.length) throw changedRequests(name);
      return unwrap(results);
    };
    const branch: Branch = { name, kind, describe, read };
    // Every replay does this too, so the journal needs no record.
    const leaveUnsent = () => {
      const answers = data.map(() => ({ outcome: "cancelled" as const }));
      branch.record = { name, kind, state: "succeeded", answers };
    };
    if (data.length === 0) leaveUnsent();
    const handle = this.#waits.handle(branch);
    handle.cancel = () => this.#waits.cancel(handle, leaveUnsent);
    return handle;
  }
}

function deadlineOf(
  name: string,
  timeout: Duration | undefined,
  until: Date | undefined,
): Deadline {
  if (typeof timeout === "number" && timeout < 0)
    throw new Unstorable(
      `the receive "${name}" has a negative timeout; pass a fixed deadline as \`until\``,
    );
  if (until === undefined)
    return { timeout_ms: orRefuse(invalidTime("receive", name), () => optionalMillis(timeout)) };
  if (timeout !== undefined)
    throw new Unstorable(`the receive "${name}" has both timeout and until; choose one`);
  const refusal = `the receive "${name}" needs a valid Date as \`until\``;
  return { until_ms: orRefuse(refusal, () => millis(until.getTime())) };
}

function invalidTime(kind: string, name: string): string {
  return `the ${kind} "${name}" has an invalid time`;
}

/** Turns any error into a broken rule. */
export function orRefuse<T>(message: string, work: () => T, Kind = Unstorable): T {
  try {
    return work();
  } catch (cause) {
    throw new Kind(message, { cause });
  }
}

function decodeRecorded(name: string, schema: Schema, json: Json): unknown {
  return orRefuse(misfit(name), () => decodeResult(schema, json), Diverged);
}

function misfit(name: string): string {
  return `the recorded value of "${name}" does not match its schema; deploy a schema that accepts it`;
}

function repliesOf(results: unknown[]): unknown[] {
  const failure = results.find((result) => result instanceof AskFailed);
  if (failure) throw failure;
  return results;
}
