// An activation: it calls a run's function from the top, and stores where that stopped.

import { utf8Length } from "#platform";
import { Fatal, Skip, StepCancelled, StepFailed, Unstorable, describe } from "../errors.js";
import { encodeInput } from "../input.js";
import { stringify } from "../json.js";
import { decode } from "../schema.js";
import { type Trigger, WorkflowContext, orRefuse } from "./context.js";
import {
  JOURNAL_BYTES_MAX,
  RESULT_BYTES_MAX,
  type RunEnding,
  type StoredRun,
  WAKE_TIMER,
  describeRun,
  token,
} from "./format.js";
import { RunJournal } from "./journal.js";
import { Replay, type Stop } from "./replay.js";
import { CANCELLED_IN_QUEUE, type RunStore } from "./store.js";
import type { Definition } from "./types.js";

/** Runs the open run until its next wait or its end. If this throws, nothing commits. */
export async function activate(store: RunStore, run: StoredRun, trigger: Trigger): Promise<void> {
  const { cx } = store;
  cx.runName = describeRun(run);
  const steps = cx.useSteps();
  const journal = new RunJournal(cx, run);
  // The event's earlier steps belong in the journal, even if this attempt never reaches them.
  if (run.has_journal || cx.event.has_steps)
    await Promise.all([
      run.has_journal && journal.load(),
      cx.event.has_steps && steps.whenEarlierCommitted(),
    ]);
  const replay = new Replay(run, journal, steps);
  if (run.cancellation && !run.wait && !run.generation)
    return finish(store, replay, trigger, CANCELLED_IN_QUEUE);
  const cancellation = store.cancellationOf(run);
  if (cancellation === "terminate") return terminate(store, replay, trigger);
  if (cancellation) run.cancellation ??= "requested";

  const definition = definitionOf(store, run);
  const input = orRefuse(
    "its input does not match the schema; deploy a schema that accepts it",
    () => decode(definition.type.data, journal.read(run.input), "data"),
  );
  const stop = await replay.call(() =>
    definition.call(input, new WorkflowContext(store, replay, definition, trigger)),
  );
  if (steps.isOver) throw steps.suspension?.error ?? cx.signal.reason;
  if (stop.kind === "aborted") throw stop.error;
  steps.crashIfTesting();
  const isRaised = run.cancellation === "raised";
  // A loop that has swallowed its cancellation could never be cancelled again.
  if (stop.kind === "continued" && isRaised)
    return finish(store, replay, trigger, {
      state: "cancelled",
      error: "the run was cancelled, so it does not continue as new",
    });
  if (stop.kind === "waiting" || stop.kind === "continued")
    return suspend(store, replay, trigger, stop);
  if (stop.kind === "returned")
    return finish(store, replay, trigger, completion(replay, definition, stop.value));

  const { error } = stop;
  if (error instanceof Unstorable || !(error instanceof Fatal || error instanceof Skip))
    throw error;
  const isUnhandled = replay.isUnhandled(error);
  if (isUnhandled && run.cancellation !== "requested") {
    steps.fail({ outcome: "step_failed", error });
    throw error;
  }
  if (!isUnhandled) replay.checkCaughtUp(`the error "${describe(error)}"`);
  // A failed compensation must not look like a clean cancellation.
  const isCancelled =
    isUnhandled || error instanceof StepCancelled || (isRaised && !(error instanceof StepFailed));
  await finish(store, replay, trigger, {
    state: isCancelled ? "cancelled" : "failed",
    error:
      error instanceof StepCancelled ? `the run was cancelled at "${error.step}"` : describe(error),
  });
  if (!isCancelled && !cx.checkpoint)
    cx.reportError("a workflow run has failed", error, { run: run.id, workflow: run.workflow });
}

/** Throws an ordinary error if this instance lacks the workflow, so that the retry can go to another one. */
function definitionOf({ definitions }: RunStore, run: StoredRun): Definition {
  const definition = definitions.get(run.workflow);
  if (definition) return definition;
  throw new Error(
    `this instance cannot continue ${describeRun(run)}; deploy that workflow again, or force-cancel the run`,
  );
}

/** Ends a run without calling its function. Its timeline shows operators where it stopped. */
function terminate(store: RunStore, replay: Replay, trigger: Trigger): Promise<void> {
  if (replay.run.wait) {
    const { name, kind, started_ms } = replay.run.wait;
    const duration_ms = Math.max(store.nowMs() - started_ms, 0);
    replay.add({ name, kind, outcome: "cancelled", started_ms, duration_ms });
  }
  const error = "the run was force-cancelled, without compensation";
  return finish(store, replay, trigger, { state: "cancelled", error });
}

function completion(replay: Replay, { type: { reply } }: Definition, value: unknown): RunEnding {
  replay.checkCaughtUp("its end");
  const result = reply
    ? orRefuse("cannot encode its result", () => encodeInput(reply, value ?? null, "result"))
    : null;
  const nBytes = utf8Length(stringify(result));
  if (nBytes > RESULT_BYTES_MAX)
    throw new Unstorable(
      `its result has ${nBytes} bytes, and the limit is ${RESULT_BYTES_MAX}; store it in a step, and return a reference`,
    );
  return { state: "completed", result: result ?? undefined };
}

async function suspend(
  store: RunStore,
  replay: Replay,
  { signal, dueMs }: Trigger,
  stop: Extract<Stop, { kind: "waiting" | "continued" }>,
): Promise<void> {
  let { run, journal } = replay;
  if (stop.kind === "continued") {
    const { generation = 0 } = run;
    if (run.has_journal) await store.addExpiry("journal", store.nowMs(), token(run.id), generation);
    run = { ...run, generation: generation + 1, has_journal: false, tail: [], wait: undefined };
    journal = new RunJournal(store.cx, run);
    run.input = journal.place({ json: stop.json });
    store.setTimer(WAKE_TIMER, 0);
  } else {
    const { wait } = stop;
    if (stop.isReady) store.setTimer(WAKE_TIMER, 0);
    // An ask has its own timeout, and a wait that continues keeps its timer.
    else if (wait !== run.wait || dueMs !== undefined)
      store.setTimer(WAKE_TIMER, wait.kind === "ask" ? undefined : wait.until_ms);
    run.wait = wait;
    record(replay);
  }
  if (signal) await store.buffer(signal, run);
  store.save(run);
  await journal.flush();
  if (journal.isFull) throw journalFull();
}

async function finish(
  store: RunStore,
  replay: Replay,
  { signal }: Trigger,
  ending: RunEnding,
): Promise<void> {
  const { run, journal } = replay;
  record(replay);
  if (signal) store.dropSignal(signal, run);
  await store.finish(run, ending);
  await journal.flush();
  // Cancelling must remain a way out for a run whose journal is full.
  if (journal.isFull && ending.state !== "cancelled") throw journalFull();
}

function record(replay: Replay): void {
  const { run, journal } = replay;
  run.input = journal.place(run.input);
  journal.append(replay.newRecords());
}

function journalFull(): Error {
  return new Unstorable(
    `its journal exceeds ${JOURNAL_BYTES_MAX} bytes; record smaller results, or call wf.continueAsNew in long loops`,
  );
}
