// One use of `cx.step`: its promise, its call, and the other steps that wait for it.

import type { AsyncLocalStorage } from "node:async_hooks";
import { builtin } from "#platform";
import { isAborted, wasAbortSeen } from "./seen-abort.js";

/** It is set on first use, because a program that only publishes may have no such module. */
let inStep: AsyncLocalStorage<ActiveStep> | undefined;

/** The stack frame of the built-in `Promise.race` or `Promise.any`. */
const RACE_FRAME = /[ .](race|any) \((<anonymous>|native)/;

/** A call is `stuck` if it awaits an abandoned promise. */
export type CallEnding =
  { kind: "returned"; value: unknown } | { kind: "threw"; error: unknown } | { kind: "stuck" };

export class ActiveStep {
  /** The cluster time at which its call started. */
  startedMs: number | undefined;
  /** Set if this step or an enclosing one has a timeout. */
  signal: AbortSignal | undefined;
  /** What its call got from `cx.signal`. */
  takenSignal: AbortSignal | undefined;
  /** Its call broke a rule or saw a failed read, so its result must not be recorded. */
  isTainted = false;
  isAwaited = false;
  /** Its failure is a run's cancellation, which a sibling's failure must not hide. */
  isUrgent = false;
  /** Where its promise was last awaited or passed to a combinator. */
  awaitedAt: Error | undefined;
  /** Whether handler code is known to have run concurrently. */
  hasCompany = false;
  /** Set while its failure waits for the sibling steps. */
  wake: (() => void) | undefined;
  /** The steps whose calls await this one. */
  readonly #dependents: ActiveStep[] = [];
  #phase: "idle" | "calling" | "stuck" = "idle";
  #endCall: ((ending: CallEnding) => void) | undefined;
  #isAbandoned = false;

  constructor(
    private readonly owner: object,
    readonly name: string,
    readonly parent: ActiveStep | undefined,
  ) {
    this.signal = parent?.signal;
    if (parent) this.#dependents.push(parent);
  }

  /** The step whose call runs this code. A callback that outlives its call, as in a pool, belongs to no step. */
  static enclosing(owner: object): ActiveStep | undefined {
    let step = inStep?.getStore();
    while (step && step.#phase === "idle") step = step.parent;
    return step?.owner === owner ? step : undefined;
  }

  /** Whether nobody will use its call's result. */
  get isFutile(): boolean {
    return this.isTainted || this.#phase === "stuck" || isAborted(this.signal);
  }

  /** Whether its call may have returned at an abort, with its work half done. It may use an enclosing call's signal. */
  get hasSeenAbort(): boolean {
    return wasAbortSeen(this.takenSignal) || (this.parent?.hasSeenAbort ?? false);
  }

  /** Whether its promise went directly to `Promise.race`. Only the call stack tells that from `Promise.all`. */
  get isRaced(): boolean {
    return RACE_FRAME.test(this.awaitedAt?.stack ?? "");
  }

  /** This step, and all steps whose calls cannot end before it. */
  get blocked(): Set<ActiveStep> {
    const steps = new Set<ActiveStep>([this]);
    for (const step of steps) {
      for (const dependent of step.#dependents)
        if (dependent.#phase === "calling") steps.add(dependent);
    }
    return steps;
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
    if (this.#isAbandoned) step.markStuck();
    else this.#dependents.push(step);
  }

  /** Its promise will never settle. */
  abandon(): void {
    this.#isAbandoned = true;
    for (const step of this.#dependents) step.markStuck();
  }

  markStuck(): void {
    if (this.#phase !== "calling") return;
    this.#phase = "stuck";
    this.#endCall!({ kind: "stuck" });
  }
}

/** Reports who awaits it. Otherwise a failed step would wait for a sibling whose call waits for that step. */
export class StepPromise extends Promise<unknown> {
  onAwait: (() => void) | undefined;
  /** Runs synchronously inside `await` and the combinators, which call `then` only later. */
  onAdopt: (() => void) | undefined;

  static {
    Object.defineProperty(this.prototype, "constructor", {
      get(this: StepPromise) {
        this.onAdopt?.();
        return StepPromise;
      },
    });
  }

  static override get [Symbol.species]() {
    return Promise;
  }

  override then<A = unknown, B = never>(
    onValue?: ((value: unknown) => A | PromiseLike<A>) | null,
    onError?: ((error: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.onAwait?.();
    // The built-in `then` reads the constructor too.
    const { onAdopt } = this;
    this.onAdopt = undefined;
    const derived = super.then(onValue, onError);
    this.onAdopt = onAdopt;
    return derived;
  }
}
