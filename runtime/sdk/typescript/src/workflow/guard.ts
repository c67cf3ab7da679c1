// Stops a function that does not fit its run before it has any new effect, and answers `patched`.

import { setTimeout } from "#platform";
import { Diverged } from "../errors.js";
import type { Activation, LeasedEvent, OpenWait, RunRecord, StoredStep } from "../protocol.js";
import { endOf, isFinished, mayHaveEffect } from "../step-records.js";
import { PATCH_HASH } from "../step-values.js";
import type { Steps } from "../steps.js";
import { monotonicMs } from "../time.js";

/** How long a new step waits for a concurrent branch to reach the recorded steps. */
const PATIENCE_MS = 3_000;
/** A timer can fire slightly early. */
const TIMER_SLACK_MS = 5;

/** The results that the function has got. The steps that began before or inside those may be inner or removed ones. */
interface Position {
  /** The latest end, except those of added steps. In the journal, a step's end is its negative index. */
  readonly end: number;
  readonly added: readonly StoredStep[];
}

export class Guard {
  /** The wait at which the run was suspended, until the function reaches it or another of its branches. */
  unreachedWait: OpenWait | undefined;
  position: Position = { end: -Infinity, added: [] };
  /** Whether this attempt has itself finished a step, so that no earlier attempt can have come further. */
  #hasAdvanced = false;
  /** The new step that is waiting for the recorded ones to be reached. */
  #held: string | undefined;

  /** `records` are those of the activation. `reached` grows with the function. */
  constructor(
    private readonly event: LeasedEvent,
    private readonly activation: Activation,
    private readonly records: readonly RunRecord[],
    private readonly reached: ReadonlySet<string>,
    private readonly steps: Steps,
  ) {
    this.unreachedWait = activation.wait;
  }

  /** The function is about to get an outermost step's outcome, which `isReplayed` or live. */
  pass(step: StoredStep, end: number, isAdded: boolean, isReplayed: boolean): void {
    const { position } = this;
    if (isAdded) this.position = { end: position.end, added: [...position.added, step] };
    else this.position = { end: Math.max(position.end, end), added: position.added };
    this.#hasAdvanced ||= !isAdded && !isReplayed;
  }

  /** Throws unless the function has reached the wait at which the run was suspended. */
  checkCaughtUp(subject: string): void {
    if (!this.unreachedWait) return;
    const { kind, name } = this.unreachedWait;
    throw new Diverged(
      `it is suspended at the ${kind} "${name}", but the function reached ${subject} instead; restore that wait, and guard the change with wf.patched`,
    );
  }

  /** Throws unless the function has called each of the run's patches. */
  checkPatches(): void {
    const patch = this.#unreachedPatch();
    if (patch !== undefined) throw new Diverged(missingPatch(patch));
  }

  /** Returns the test that a step passes before its first effect. If it fails for good, the run diverges. */
  admission(name: string): () => boolean {
    const { position, steps } = this;
    let deadline: number | undefined;
    return () => {
      const failed = steps.records!.get(name);
      if (failed && this.#isAnotherRepeating(name)) return true;
      // If the held step was renamed, it has lost its place in the order, and so this one may be on a wrong branch.
      if (!failed && this.#held && this.#held !== name && steps.isActive(this.#held)) return false;
      // Since this step has failed, other code may have run it under another name.
      const end = failed && Math.max(this.position.end, endOf(failed));
      const problem = this.#problemOf(name, end ? { ...this.position, end } : position);
      this.#held = problem && name;
      if (!problem) return true;
      if (!this.unreachedWait) {
        const waitMs = Math.min(PATIENCE_MS, steps.leftMs / 2);
        if (!deadline) setTimeout(() => steps.gate.reviewSoon(), waitMs + TIMER_SLACK_MS).unref();
        deadline ??= monotonicMs() + waitMs;
        if (monotonicMs() < deadline || this.#isAnotherRepeating(name)) return false;
      }
      steps.refuse(problem, undefined, Diverged);
      return true;
    };
  }

  /** Whether the run had already come further than a function at this position. */
  isBehind(position: Position): boolean {
    return this.unreachedWait !== undefined || this.#unreachedStep(position, true) !== undefined;
  }

  /** Whether an earlier attempt may have come this far without leaving a record. */
  get mayBeRepeating(): boolean {
    if (this.#hasAdvanced || this.steps.isCrashTest) return false;
    return this.event.attempt > 1 || this.steps.records!.earlier.length > 0;
  }

  /** Whether another step's call runs again, and so may yet reach its inner steps. */
  #isAnotherRepeating(name: string): boolean {
    const { steps } = this;
    return steps.records!.earlier.some(
      (row) => row.name !== name && !isFinished(row) && steps.isActive(row.name),
    );
  }

  #problemOf(name: string, position: Position): string | undefined {
    const patch = this.#unreachedPatch();
    if (patch !== undefined) return `the new step "${name}" would run, but ${missingPatch(patch)}`;
    const wait = this.unreachedWait;
    const step = wait ? this.#unreachedRecord(position) : this.#unreachedStep(position, false);
    if (step === undefined && !wait) return undefined;
    const [missed, noun] =
      step === undefined
        ? [`the ${wait!.kind} "${wait!.name}", at which the run is suspended`, "wait"]
        : [`the recorded step "${step}"`, "step"];
    return `the new step "${name}" would run, but the function has not reached ${missed}; restore that ${noun}, guard the change with \`patched\`, or mark the new step as added if it repeats no effect`;
  }

  #unreachedPatch(): string | undefined {
    const isMissed = (step: RunRecord | StoredStep, value: unknown) =>
      value === true && step.input_hash === PATCH_HASH && !this.reached.has(step.name);
    const rows = this.steps.records?.earlier;
    const patch =
      this.records.find((record) => isMissed(record, record.value)) ??
      rows?.find((row) => isMissed(row, row.result));
    return patch?.name;
  }

  #unreachedRecord(position: Position): string | undefined {
    const { records } = this;
    return records.find(
      (record, index) =>
        index - records.length > position.end &&
        record.kind === "step" &&
        mayHaveEffect(record) &&
        !this.reached.has(record.name),
    )?.name;
  }

  /** A restarted run has no open wait, so its records count like the event's steps. */
  #unreachedStep(position: Position, isAnyState: boolean): string | undefined {
    const record = this.activation.wait ? undefined : this.#unreachedRecord(position);
    const isMissed = (row: StoredStep) =>
      !this.reached.has(row.name) &&
      (isAnyState || mayHaveEffect(row)) &&
      row.started_ms >= position.end &&
      !position.added.some(
        (step) => row.started_ms >= step.started_ms && row.started_ms < endOf(step),
      ) &&
      !this.#ranInsideWhileSuspended(row);
    return record ?? this.steps.records?.earlier.find(isMissed)?.name;
  }

  /** A suspended attempt hands over no result, so it may lack the record of a step that comes before an inner one. */
  #ranInsideWhileSuspended(inner: StoredStep): boolean {
    const rows = this.steps.records!.earlier.filter(({ attempt }) => attempt === inner.attempt);
    return (
      rows.some((row) => row.state === "retrying" && endOf(row) < inner.started_ms) &&
      rows.some(
        (outer) =>
          this.reached.has(outer.name) &&
          outer.started_ms < inner.started_ms &&
          endOf(inner) <= endOf(outer),
      )
    );
  }
}

function missingPatch(name: string): string {
  return `the function has not reached the patch "${name}", which the run has taken; deploy code that calls wf.patched or wf.deprecatePatch with that name`;
}
