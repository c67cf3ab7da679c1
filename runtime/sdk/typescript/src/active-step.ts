// One use of `cx.step`: its call, its signal, and the other steps that wait for it.

import type { AsyncLocalStorage } from "node:async_hooks";
import { builtin } from "#platform";
import { wasAbortSeen } from "./seen-abort.js";
import { type Decide, StepPromise } from "./step-promise.js";

/** It is set on first use, because a program that only publishes may have no such module. */
let inStep: AsyncLocalStorage<ActiveStep> | undefined;

/** A call is `stuck` if it awaits a promise that never settles, or if the handler has abandoned it. */
export type CallEnding =
  { kind: "returned"; value: unknown } | { kind: "threw"; error: unknown } | { kind: "stuck" };

/** It is also the promise that the handler gets. */
export class ActiveStep extends StepPromise {
  /** The cluster time at which its call started. */
  startedMs: number | undefined;
  /** What its call got from `cx.signal`. */
  takenSignal: AbortSignal | undefined;
  /** Its call broke a rule or saw a failed read, so its result must not be recorded. */
  isTainted = false;
  isAwaited = false;
  /** Whether it has, or is getting, a finished record. */
  hasEnded = false;
  /** Whether the handler has left it behind, unfinished. */
  isAbandoned = false;
  /** Its failure is a run's cancellation, which a sibling's failure must not hide. */
  isUrgent = false;
  /** The latest race that it went into directly. */
  raceOf: Decide | undefined;
  /** Counts up with each result that the handler gets. It is `Infinity` until this step's. */
  rank = Infinity;
  /** Whether handler code is known to have run concurrently. */
  hasCompany = false;
  /** Set while its failure waits for the sibling steps. */
  raise: (() => void) | undefined;
  /** The steps whose calls await this one. */
  readonly #dependents: ActiveStep[] = [];
  readonly #owner: object;
  #phase: "idle" | "calling" | "stuck" = "idle";
  #endCall: ((ending: CallEnding) => void) | undefined;
  #neverSettles = false;
  #interruption: Error | undefined;
  #controller: AbortController | undefined;
  #signal: AbortSignal | undefined;

  static {
    this.watchUses();
  }

  /** `nEarlierResults` counts the results that the handler had got when it called this step. */
  constructor(
    owner: object,
    readonly name: string,
    readonly parent: ActiveStep | undefined,
    readonly nEarlierResults: number,
  ) {
    super();
    this.#owner = owner;
    if (parent) this.#dependents.push(parent);
  }

  /** The step whose call runs this code. A callback that outlives its call, as in a pool, belongs to no step. */
  static enclosing(owner: object): ActiveStep | undefined {
    let step = inStep?.getStore();
    while (step && step.#phase === "idle") step = step.parent;
    return step && step.#owner === owner ? step : undefined;
  }

  get isCalling(): boolean {
    return this.#phase === "calling";
  }

  /** Whether it or an enclosing step has timed out or was abandoned. */
  get isInterrupted(): boolean {
    return this.#interruption !== undefined || (this.parent?.isInterrupted ?? false);
  }

  /** Whether nobody will use its call's result. */
  get isFutile(): boolean {
    return this.isTainted || this.#phase === "stuck" || this.isInterrupted;
  }

  /** Whether its call may have returned at an abort, with its work half done. It may use an enclosing call's signal. */
  get hasSeenAbort(): boolean {
    return wasAbortSeen(this.takenSignal) || (this.parent?.hasSeenAbort ?? false);
  }

  /** This step, and all steps whose calls cannot end before it. */
  get blocked(): Set<ActiveStep> {
    const steps = new Set<ActiveStep>([this]);
    for (const step of steps) {
      for (const dependent of step.#dependents) if (dependent.isCalling) steps.add(dependent);
    }
    return steps;
  }

  /** Aborted with the handler's signal, and by {@link interrupt}. It is costly, so it is created on demand. */
  signalWithin(handler: AbortSignal): AbortSignal {
    if (this.#signal) return this.#signal;
    this.#controller = new AbortController();
    if (this.#interruption) this.#controller.abort(this.#interruption);
    const outer = this.parent?.signalWithin(handler) ?? handler;
    return (this.#signal = AbortSignal.any([this.#controller.signal, outer]));
  }

  interrupt(reason: Error): void {
    this.#interruption ??= reason;
    this.#controller?.abort(reason);
  }

  isInside(outer: ActiveStep): boolean {
    return this.parent === outer || (this.parent?.isInside(outer) ?? false);
  }

  call(work: () => unknown): Promise<CallEnding> {
    const { promise, resolve } = Promise.withResolvers<CallEnding>();
    this.#endCall = resolve;
    this.#phase = "calling";
    inStep ??= new (builtin("node:async_hooks").AsyncLocalStorage)();
    // A query builder runs only when it is awaited, so the `await` belongs inside the step.
    void inStep.run(this, async () => {
      try {
        resolve({ kind: "returned", value: await work() });
      } catch (error) {
        resolve({ kind: "threw", error });
      }
      this.#phase = "idle";
    });
    return promise;
  }

  addDependent(step: ActiveStep): void {
    if (this.#neverSettles) step.markStuck();
    else this.#dependents.push(step);
  }

  /** Its promise will never settle. */
  leaveUnsettled(): void {
    this.#neverSettles = true;
    for (const step of this.#dependents) step.markStuck();
  }

  markStuck(): void {
    if (!this.isCalling) return;
    this.#phase = "stuck";
    this.#endCall!({ kind: "stuck" });
  }
}
