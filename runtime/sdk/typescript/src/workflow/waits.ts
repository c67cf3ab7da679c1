// The handles of sleeps, receives and asks, and what happens when the function awaits, selects or joins them.
//
// Awaiting one handle is a join with one branch.

import { ActiveStep } from "../active-step.js";
import { Diverged, StepCancelled, StepFailed, Unstorable } from "../errors.js";
import type { NewWait, OpenWait, RunRecord } from "../protocol.js";
import { StepPromise } from "../step-promise.js";
import { type Replay, type Stop, TIMER_ADVICE } from "./replay.js";

const BRANCHES_MAX = 64;

/** A sleep, a receive or an ask. `open` is set if the run was suspended at it. */
export interface Branch {
  readonly name: string;
  readonly kind: "sleep" | "receive" | "ask";
  /** Set once the function has reached it. */
  hasBegun?: boolean;
  /** Set once it has finished, in this event or an earlier one. */
  record?: RunRecord | undefined;
  /** Set if a signal matches, but the turn must commit before it takes more. The run then wakes up at once. */
  isReady?: boolean;
  /** Finishes it if it can, by setting its record. */
  poll?(open: OpenWait | undefined): Promise<void>;
  /** Describes it in the turn. An ask that `isSent` needs no requests. */
  describe(open: OpenWait | undefined, isSent: boolean): NewWait;
  /** Turns its record into its result, or throws its `StepFailed`. */
  read(record: RunRecord): unknown;
}

/** A promise that starts its work when it is first awaited. */
export class Handle extends StepPromise {
  branch: Branch | undefined;
  isRaced = false;
  cancel?: () => Promise<unknown>;

  static {
    this.watchUses();
  }
}

/** What a wait does before the function goes on. It resolves with a stop, if the function must not. */
type Advance = () => Promise<Stop | undefined>;

export class Waits {
  /** The asks whose requests have been sent, or leave with this turn. */
  readonly #sent: Set<string>;

  constructor(private readonly replay: Replay) {
    this.#sent = new Set(replay.activation.losing_asks);
    for (const { name, kind } of replay.openWaits) if (kind === "ask") this.#sent.add(name);
  }

  handle(branch: Branch): Handle {
    const subject = `the ${branch.kind} "${branch.name}"`;
    const handle = this.#lazy(subject, () =>
      this.#join(handle, subject, [branch], () => branch.read(branch.record!)),
    );
    handle.branch = branch;
    return handle;
  }

  join(promises: readonly unknown[]): Handle {
    const subject = "the join";
    const branches = this.#branchesOf(promises);
    const handle = this.#lazy(subject, () => {
      checkCount(subject, promises.length, 0);
      const waits = [...new Set(branches.filter((branch) => branch !== undefined))];
      const finish = (steps: PromiseSettledResult<unknown>[]) => {
        const read = () =>
          joined(branches.map((branch, index) => (branch ? settle(branch) : steps[index]!)));
        // A cancellation is raised only once, so no wait may begin after it.
        const cancelled = steps.map(failureOf).find((error) => error instanceof StepCancelled);
        if (cancelled) handle.reject(cancelled);
        else if (waits.length > 0) this.#join(handle, subject, waits, read);
        else this.#resume(handle, read);
      };
      if (!branches.includes(undefined)) return finish([]);
      const steps = promises.map((promise, index) => (branches[index] ? undefined : promise));
      void Promise.allSettled(steps).then(finish);
    });
    return handle;
  }

  select(name: string, named: Readonly<Record<string, unknown>>): Handle {
    const subject = `the select "${name}"`;
    const [keys, promises] = [Object.keys(named), Object.values(named)];
    const branches = this.#branchesOf(promises);
    const handle = this.#lazy(subject, () => {
      checkCount(subject, keys.length, 1);
      const steps = promises.filter((promise) => promise instanceof ActiveStep);
      const waits = branches.filter((branch) => branch !== undefined);
      if (steps.length + waits.length < keys.length)
        throw new Unstorable(
          `${subject} has a branch that is no step, sleep, receive or ask; pass what wf returned, without await or then`,
        );
      if (steps.length > 0 && waits.length > 0)
        throw new Unstorable(
          `${subject} mixes steps and waits, but no signal or timer can arrive while a step runs; use the step's timeout option, or make the step an ask`,
        );
      const record = this.replay.reach(name, "select");
      const names = (steps.length > 0 ? steps : waits).map((branch) => branch.name);
      const winner = record?.state === "succeeded" ? names.indexOf(record.value as string) : -1;
      if (record?.state === "succeeded" && winner < 0)
        throw new Diverged(
          `${subject} was won by "${record.value}", which is no longer among its branches; restore that branch, or guard the change with wf.patched`,
        );
      if (steps.length > 0) void this.#raceSteps(handle, name, keys, steps, winner);
      else this.#raceWaits(handle, name, keys, waits, record, winner);
    });
    return handle;
  }

  /** Cancels an ask's requests, and waits until they have ended. */
  cancel(ask: Handle, leaveUnsent: () => void): Handle {
    const branch = ask.branch!;
    const subject = `the cancellation of the ask "${branch.name}"`;
    this.replay.unused.delete(ask);
    // The function may await the ask before it awaits this.
    if (!branch.hasBegun) leaveUnsent();
    const handle = this.#lazy(subject, () => {
      this.#wait(handle, subject, false, () => {
        const isOpen = branch.hasBegun && !branch.record && this.#sent.has(branch.name);
        if (!isOpen && !branch.record) leaveUnsent();
        if (branch.hasBegun) this.#catchUp([branch]);
        if (!isOpen) return [undefined, () => checkCancellable(branch)];
        this.replay.guard.checkCaughtUp(subject);
        return [async () => this.#waitFor([branch], true), () => {}];
      });
    });
    return handle;
  }

  /** Stops the function for good. */
  end(subject: string, stop: () => Stop): Handle {
    const handle = this.#lazy(subject, () =>
      this.#wait(handle, subject, false, () => {
        this.replay.guard.checkCaughtUp(subject);
        this.replay.checkUsed();
        return [async () => stop(), () => {}];
      }),
    );
    return handle;
  }

  #lazy(subject: string, start: () => void): Handle {
    const { replay } = this;
    const handle = new Handle();
    replay.unused.set(handle, subject);
    handle.onRace = (decide) => ((handle.isRaced = true), decide);
    handle.onAwait = () => {
      handle.onAwait = undefined;
      replay.unused.delete(handle);
      if (replay.hasStopped || replay.steps.isOver) return void replay.ignore(subject);
      try {
        start();
      } catch (error) {
        void replay.abort(error);
      }
    };
    return handle;
  }

  #branchesOf(promises: readonly unknown[]): (Branch | undefined)[] {
    return promises.map((promise) => {
      if (!(promise instanceof Handle && promise.branch)) return undefined;
      this.replay.unused.delete(promise);
      return promise.branch;
    });
  }

  /**
   * Runs a wait, beside which nothing else may run. `plan` returns what it has yet to do, and how to read its result.
   * The function first runs until it is idle, and so has its chance to break that rule.
   */
  #wait(
    handle: Handle,
    subject: string,
    isPause: boolean,
    plan: () => [Advance | undefined, () => unknown],
  ): void {
    const { replay } = this;
    if (replay.hasStopped || replay.steps.isOver) return void replay.ignore(subject);
    try {
      replay.beginWait(subject, isPause);
      if (replay.steps.isOver) return void replay.ignore(subject);
      const [advance, read] = plan();
      let stop: Stop | undefined;
      const work = advance?.().then(
        (result) => void (stop = result),
        (error: unknown) => void replay.abort(error),
      );
      replay.steps.inline(work, () => {
        if (replay.hasStopped) return;
        if (advance && handle.isRaced)
          return void replay.abort(new Unstorable(`${subject} is in a race, but ${TIMER_ADVICE}`));
        if (stop) return replay.stop(stop);
        replay.pendingWait = undefined;
        this.#resume(handle, read);
      });
    } catch (error) {
      void replay.abort(error);
    }
  }

  #resume(handle: Handle, read: () => unknown): void {
    try {
      handle.resolve(read());
    } catch (error) {
      if (error instanceof Unstorable) return void this.replay.abort(error);
      if (error instanceof StepFailed) this.replay.noteFailure(error);
      handle.reject(error);
    }
  }

  #join(handle: Handle, subject: string, branches: Branch[], read: () => unknown): void {
    this.#wait(handle, subject, branches.some(isPause), () => {
      this.#begin(branches);
      this.#catchUp(branches);
      if (branches.every(({ record }) => record)) return [undefined, read];
      this.replay.guard.checkCaughtUp(subject);
      const advance = async () => {
        for (const branch of branches)
          if (!branch.record && branch.poll) await branch.poll(this.#openWaitOf(branch));
        const unfinished = branches.filter(({ record }) => !record);
        const stop = this.#waitUnlessCancelled(unfinished);
        if (stop) return stop;
        for (const branch of unfinished) {
          const { name, kind } = branch;
          this.replay.add({ name, kind, cancelled: true });
          branch.record = { name, kind, state: "cancelled" };
        }
        return undefined;
      };
      return [advance, read];
    });
  }

  #raceWaits(
    handle: Handle,
    name: string,
    keys: string[],
    branches: Branch[],
    record: RunRecord | undefined,
    recordedWinner: number,
  ): void {
    const subject = `the select "${name}"`;
    let winner = branches[recordedWinner];
    const read = () => {
      if (!winner) throw new StepCancelled(name);
      if (!winner.record) throw new Diverged(`the winner of ${subject} has no record`);
      return { name: keys[branches.indexOf(winner)], value: winner.read(winner.record) };
    };
    const advance = async () => {
      winner = await this.#firstFinished(branches);
      const unfinished = [...new Set(branches)].filter(({ record }) => !record);
      const stop = winner ? undefined : this.#waitUnlessCancelled(unfinished);
      if (stop) return stop;
      // Without a cancellation to raise, only branches are left that have raised it before.
      if (!this.replay.isCancelling) winner ??= branches[0];
      if (!winner) return void this.replay.add({ name, kind: "select", cancelled: true });
      const losers = unfinished.map((loser) => this.#describe(loser));
      return void this.replay.add({ name, kind: "select", value: winner.name, losers });
    };
    this.#wait(handle, subject, branches.some(isPause), () => {
      this.#begin(branches);
      // A loser may be a branch of the open wait too, but a replayed select comes before that.
      if (record) return [undefined, read];
      this.#catchUp(branches);
      this.replay.guard.checkCaughtUp(subject);
      return [advance, read];
    });
  }

  async #firstFinished(branches: Branch[]): Promise<Branch | undefined> {
    for (const branch of branches) {
      if (!branch.record && branch.poll) await branch.poll(this.#openWaitOf(branch));
      if (branch.isReady) return undefined;
      if (branch.record && branch.record.state !== "cancelled") return branch;
    }
    return undefined;
  }

  /** The first success wins. If all steps fail, a cancellation wins, or else the first step. */
  async #raceSteps(
    handle: Handle,
    name: string,
    keys: string[],
    steps: ActiveStep[],
    recordedWinner: number,
  ): Promise<void> {
    const { replay } = this;
    const outcomes = new Map<ActiveStep, PromiseSettledResult<unknown>>();
    const candidates = recordedWinner < 0 ? steps : [steps[recordedWinner]!];
    await new Promise<void>((resolve) => {
      for (const step of steps) {
        const note = (outcome: PromiseSettledResult<unknown>) => {
          if (!candidates.includes(step)) return;
          outcomes.set(step, outcome);
          if (outcome.status === "fulfilled" || candidates.every((one) => outcomes.has(one)))
            resolve();
        };
        step.then(
          (value) => note({ status: "fulfilled", value }),
          (reason: unknown) => note({ status: "rejected", reason }),
        );
      }
    });
    if (replay.hasStopped) return;
    const successes = candidates.filter((step) => outcomes.get(step)?.status === "fulfilled");
    const winner =
      successes.sort((a, b) => a.rank - b.rank)[0] ??
      candidates.find((step) => failureOf(outcomes.get(step)) instanceof StepCancelled) ??
      candidates[0]!;
    for (const step of steps) replay.steps.abandon(step);
    if (recordedWinner < 0) replay.add({ name, kind: "select", value: winner.name });
    replay.steps.inline(replay.steps.writes, () => {
      const outcome = outcomes.get(winner)!;
      if (outcome.status === "rejected") handle.reject(outcome.reason);
      else handle.resolve({ name: keys[steps.indexOf(winner)], value: outcome.value });
    });
  }

  #begin(branches: Branch[]): void {
    for (const branch of branches) {
      if (branch.hasBegun) continue;
      branch.hasBegun = true;
      const record = this.replay.reach(branch.name, branch.kind);
      // An ask that is never sent brings its own record.
      branch.record = record ?? (this.#sent.has(branch.name) ? undefined : branch.record);
    }
  }

  #catchUp(branches: Branch[]): void {
    if (branches.some((branch) => this.#openWaitOf(branch)))
      this.replay.guard.unreachedWait = undefined;
  }

  #openWaitOf({ name }: Branch): OpenWait | undefined {
    return this.replay.openWaits.find((wait) => wait.name === name);
  }

  /** A cancelled run still takes a matching signal. It waits for its open asks, which a compensation must not overlap. */
  #waitUnlessCancelled(unfinished: Branch[]): Stop | undefined {
    const { isCancelling } = this.replay;
    const branches = unfinished.filter(
      ({ name, isReady }) => !isCancelling || isReady || this.#sent.has(name),
    );
    return branches.length > 0 ? this.#waitFor(branches, isCancelling) : undefined;
  }

  #waitFor(branches: Branch[], cancelsRequests: boolean): Stop {
    const waits = branches.map((branch) => this.#describe(branch));
    for (const wait of waits)
      if (cancelsRequests && wait.kind === "ask") wait.cancel_requests = true;
    return { kind: "waiting", waits };
  }

  #describe(branch: Branch): NewWait {
    const wait = branch.describe(this.#openWaitOf(branch), this.#sent.has(branch.name));
    if (branch.kind === "ask") this.#sent.add(branch.name);
    if (branch.isReady) wait.ready = true;
    return wait;
  }
}

/** Sleeps and receives end a compensation. */
function isPause({ kind }: Branch): boolean {
  return kind !== "ask";
}

function checkCount(subject: string, nBranches: number, min: number): void {
  if (nBranches >= min && nBranches <= BRANCHES_MAX) return;
  throw new Unstorable(
    `${subject} has ${nBranches} branches, but it needs ${min} to ${BRANCHES_MAX}; use askAll for many requests`,
  );
}

function checkCancellable({ name, record }: Branch): void {
  if (!record?.answers?.some(({ outcome }) => outcome === "timeout")) return;
  throw new Unstorable(
    `cannot cancel the ask "${name}", because it has timed out and no longer tracks its request; race it against a sleep in wf.select instead of giving it a timeout`,
  );
}

function settle(branch: Branch): PromiseSettledResult<unknown> {
  try {
    return { status: "fulfilled", value: branch.read(branch.record!) };
  } catch (reason) {
    if (reason instanceof StepFailed) return { status: "rejected", reason };
    throw reason;
  }
}

function failureOf(outcome: PromiseSettledResult<unknown> | undefined): unknown {
  return outcome?.status === "rejected" ? outcome.reason : undefined;
}

/** Returns all values. Otherwise it throws a cancellation, or else the first failure. */
function joined(outcomes: PromiseSettledResult<unknown>[]): unknown[] {
  const cancelled = outcomes.map(failureOf).find((error) => error instanceof StepCancelled);
  return outcomes.map((outcome) => {
    if (outcome.status === "rejected") throw cancelled ?? outcome.reason;
    return outcome.value;
  });
}
