// Watches the steps of a test, and keeps those of a test context in memory.

import { StepFailed } from "../errors.js";
import { type Json, copy, parse, toJson } from "../json.js";
import type { LeasedEvent, NewStep, OpenedSteps, StoredStep } from "../protocol.js";
import type { StepLog, StepProbe } from "../steps.js";

/** A step of one event whose call has run in a test. */
export interface TestStep {
  readonly service: string;
  readonly topic: string;
  readonly eventId: string;
  readonly name: string;
  /** How often its call has started. An attempt that gets the recorded result does not count. */
  nCalls: number;
  /** The recorded result, if there is one. */
  result?: Json;
  /** The text of the recorded failure, if there is one. */
  error?: string;
}

export class TestProbe implements StepProbe {
  readonly #steps = new Map<string, TestStep>();

  constructor(readonly mustCrash: boolean) {}

  get steps(): TestStep[] {
    return Array.from(this.#steps.values(), (step) => ({ ...step }));
  }

  called(service: string, event: LeasedEvent, name: string): void {
    this.#stepOf(service, event, name).nCalls += 1;
  }

  recorded(service: string, event: LeasedEvent, { name, result = null, error }: NewStep): void {
    const ending = error === undefined ? { result: copy(result) } : { error };
    Object.assign(this.#stepOf(service, event, name), ending);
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
    earlier: Readonly<Record<string, unknown>>,
  ) {
    this.#steps = Object.entries(earlier).map(([name, value]) => ({
      name,
      ...(value instanceof StepFailed
        ? { error: value.text }
        : { result: toJson(value ?? null, `steps.${name}`) }),
      started_ms: 0,
      duration_ms: 0,
      attempt: 1,
    }));
  }

  get results(): Record<string, Json | StepFailed> {
    return Object.fromEntries(
      this.#steps.map(({ name, result = null, error }) => [
        name,
        error === undefined ? result : new StepFailed(name, error),
      ]),
    );
  }

  async openSteps({ topic, id }: LeasedEvent): Promise<OpenedSteps> {
    return { key_prefix: `${this.service} ${topic} ${id}`, steps: structuredClone(this.#steps) };
  }

  async recordStep({ attempt }: LeasedEvent, step: string): Promise<{}> {
    this.#steps.push({ ...(parse(step) as NewStep), attempt });
    return {};
  }
}
