// The requests with which one attempt opens and records its steps. Each is repeated through an outage.

import { RequestError, Unstorable, isOutage } from "./errors.js";
import type { LeasedEvent, NewStep, OpenedSteps, StoredStep } from "./protocol.js";
import type { Suspension } from "./step-policy.js";
import { backoffMs, sleep } from "./time.js";

const BACKOFF_MS_MAX = 500;

/** Thrown to leave a step's promise unsettled, once the attempt is suspended or interrupted. */
export const UNSETTLED = Symbol("unsettled");

/** The place where steps are recorded. Each request makes one try, and rejects with a `RequestError`. */
export interface StepLog {
  /** Reads one page of the journal. */
  openSteps(event: LeasedEvent, fromStep: number): Promise<OpenedSteps>;
  /** `step` is the JSON of a {@link NewStep}. The response has a step if another record of its name counts. */
  recordStep(event: LeasedEvent, step: string): Promise<{ step?: StoredStep | undefined }>;
}

/** The handler call, as its requests see it. */
export interface RequestingCall {
  readonly stepLog: StepLog;
  /** Set once the handler has been told to end. */
  readonly cancellation: Error | undefined;
  /** Whether the handler has only timed out, so that finished work still counts. */
  readonly isOverdue?: boolean;
}

export class StepRequests {
  /** The requests that have failed, and are being repeated. */
  nStalled = 0;

  constructor(
    private readonly call: RequestingCall,
    private readonly event: LeasedEvent,
    private readonly suspend: (suspension: Suspension) => void,
  ) {}

  async open(): Promise<OpenedSteps> {
    const read = (from: number) =>
      this.#send(() => this.call.stepLog.openSteps(this.event, from), "cannot open the steps");
    let page = await read(0);
    const { steps } = page;
    while (page.next_step !== undefined) {
      page = await read(page.next_step);
      steps.push(...page.steps);
    }
    // The last page has the current time.
    return { ...page, steps };
  }

  /** Commits a record. Returns another one if that counts instead. `result` is JSON. */
  async record(step: NewStep, result?: string): Promise<StoredStep | undefined> {
    const head = JSON.stringify(step);
    const json = result ? `${head.slice(0, -1)},"result":${result}}` : head;
    const refusal = result ? unrecordable(step.name) : `cannot record the step "${step.name}"`;
    const request = () => this.call.stepLog.recordStep(this.event, json);
    return (await this.#send(request, refusal, result !== undefined)).step;
  }

  /** A timeout does not stop a request that `hasResult`. `refusal` explains a 413. */
  async #send<T>(request: () => Promise<T>, refusal: string, hasResult = false): Promise<T> {
    let nFailures = 0;
    try {
      while (!this.call.cancellation || (hasResult && this.call.isOverdue)) {
        try {
          return await request();
        } catch (cause) {
          if (!(cause instanceof RequestError) || !isOutage(cause) || cause.status === 507) {
            this.suspend(suspensionOf(cause, refusal));
            break;
          }
          if (++nFailures === 1) this.nStalled += 1;
          await sleep(Math.max(cause.retryAfterMs, backoffMs(nFailures - 1, BACKOFF_MS_MAX)));
        }
      }
      throw UNSETTLED;
    } finally {
      if (nFailures > 0) this.nStalled -= 1;
    }
  }
}

function suspensionOf(cause: unknown, refusal: string): Suspension {
  if (!(cause instanceof RequestError)) return { outcome: "retry", error: cause };
  if (cause.status === 413)
    return { outcome: "unstorable", error: new Unstorable(refusal, { cause }) };
  const error = new Error("the cluster no longer accepts steps from this attempt", { cause });
  if (cause.status === 507) return { outcome: "no_capacity", error };
  return { outcome: cause.status === 410 ? "release" : "unavailable", error };
}

export function unrecordable(name: string): string {
  return `the step "${name}" ran and took effect, but its result cannot be recorded`;
}
