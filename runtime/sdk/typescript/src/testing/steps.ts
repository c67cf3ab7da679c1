// Watches the steps of a test, and keeps those of a test context in memory.

import { StepCancelled, StepFailed } from "../errors.js";
import { type Json, copy, parse, toJson } from "../json.js";
import type { LeasedEvent, NewStep, OpenedSteps, StoredStep } from "../protocol.js";
import type { StepProbe } from "../step-caller.js";
import { failureOf, isFailure, isFinished } from "../step-records.js";
import type { StepLog } from "../step-requests.js";
import { type Duration, optionalMillis } from "../time.js";

/** A step of one event whose call has run in a test. */
export interface TestStep {
  readonly service: string;
  readonly topic: string;
  readonly eventId: string;
  readonly name: string;
  /** How many times its call started, including injected failures. A replay does not count. */
  nCalls: number;
  /** The recorded result, if there is one. */
  result?: Json;
  /** The recorded error message, if there is one. */
  error?: string;
}

/** Fails the next `times` calls, or all calls `during` a period of virtual time that starts at the first of them. */
export type FailStepOptions = (
  { times: number; during?: never } | { during: Duration; times?: never }
) & {
  /** What the calls throw, such as a `Fatal` or an `Unavailable`. Default: an ordinary error. */
  error?: Error;
};

interface Outage {
  readonly error: Error;
  readonly lengthMs: number;
  nCallsLeft: number;
  startedMs?: number;
}

export class TestProbe implements StepProbe {
  readonly #outages = new Map<string, Outage>();
  readonly #steps = new Map<string, TestStep>();
  /** The events that have already lost an ack. */
  readonly #crashed = new Set<string>();

  constructor(readonly mustCrash: boolean) {}

  get steps(): TestStep[] {
    return Array.from(this.#steps.values(), (step) => ({ ...step }));
  }

  fail(name: string, { times, during, error }: FailStepOptions): void {
    if ((times === undefined) === (during === undefined))
      throw new TypeError("failStep needs either `times` or `during`");
    this.#outages.set(name, {
      error: error ?? new Error(`the test fails the step "${name}"`),
      lengthMs: optionalMillis(during) ?? Infinity,
      nCallsLeft: times ?? Infinity,
    });
  }

  called(service: string, event: LeasedEvent, name: string, nowMs: number): void {
    this.#stepOf(service, event, name).nCalls += 1;
    const outage = this.#outages.get(name);
    if (!outage) return;
    outage.startedMs ??= nowMs;
    if (outage.nCallsLeft-- > 0 && nowMs - outage.startedMs < outage.lengthMs) throw outage.error;
  }

  finished(
    service: string,
    event: LeasedEvent,
    { name, result = null, error, abandoned }: StoredStep,
  ): void {
    if (abandoned) return;
    const step = this.#stepOf(service, event, name);
    // A redrive can turn a failure into a success.
    delete step.error;
    Object.assign(step, error === undefined ? { result: copy(result) } : { error });
  }

  losesAck(service: string, { topic, offset }: LeasedEvent): boolean {
    const identity = `${service} ${topic} ${offset}`;
    if (!this.mustCrash || this.#crashed.has(identity)) return false;
    this.#crashed.add(identity);
    return true;
  }

  #stepOf(service: string, { topic, id: eventId }: LeasedEvent, name: string): TestStep {
    const identity = JSON.stringify([service, topic, eventId, name]);
    const step = this.#steps.get(identity) ?? { service, topic, eventId, name, nCalls: 0 };
    this.#steps.set(identity, step);
    return step;
  }
}

export class MemoryStepLog implements StepLog {
  readonly #steps: StoredStep[];

  /** `earlier` has the result of each recorded step, or its `StepFailed`. */
  constructor(
    private readonly service: string,
    private readonly now: Date,
    earlier: Readonly<Record<string, unknown>>,
  ) {
    this.#steps = Object.entries(earlier).map(([name, value]) => ({
      name,
      ...(value instanceof StepFailed
        ? {
            state: value instanceof StepCancelled ? "cancelled" : "failed",
            error: value.text,
            outcome_unknown: value.outcomeUnknown,
          }
        : { state: "succeeded", result: toJson(value ?? null, `steps.${name}`) }),
      started_ms: 0,
      duration_ms: 0,
      attempt: 1,
    }));
  }

  get results(): Record<string, Json | StepFailed> {
    return Object.fromEntries(
      this.#steps.map((step) => [
        step.name,
        isFailure(step) ? failureOf(step) : (step.result ?? null),
      ]),
    );
  }

  async openSteps({ topic, id }: LeasedEvent): Promise<OpenedSteps> {
    return {
      key_prefix: `${this.service} ${topic} ${id}`,
      steps: structuredClone(this.#steps),
      now_ms: this.now.getTime(),
    };
  }

  async recordStep({ attempt }: LeasedEvent, step: string): Promise<{}> {
    const fields = parse(step) as NewStep;
    const state = fields.state ?? (fields.abandoned ? "failed" : "succeeded");
    const record: StoredStep = { ...fields, state, attempt };
    if (isFinished(record)) this.#steps.push(record);
    return {};
  }
}
