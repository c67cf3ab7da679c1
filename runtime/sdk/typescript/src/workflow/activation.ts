// An activation: it calls a run's function from the top, and tells the node in a turn how far that came.

import { utf8Length } from "#platform";
import type { Delivery } from "../delivery.js";
import {
  Diverged,
  Fatal,
  Skip,
  StepCancelled,
  StepFailed,
  Unstorable,
  describe,
} from "../errors.js";
import { encodeInput } from "../input.js";
import { stringify } from "../json.js";
import type { Activation, NewStep, StoredStep, Turn } from "../protocol.js";
import { decode } from "../schema.js";
import { WorkflowContext, orRefuse } from "./context.js";
import { readRecords } from "./pages.js";
import { Replay, type Stop } from "./replay.js";
import type { Definition, Definitions } from "./types.js";

const RESULT_BYTES_MAX = 64 << 10;
/** Beyond this size, sending steps a second time costs more than the node's read. */
const COPIED_STEPS_BYTES_MAX = 64 << 10;

/** Handles any workflow event. One without an activation needs only an ack, and the node then queues or buffers it. */
export function handleForWorkflow(definitions: Definitions, cx: Delivery): Promise<void> | void {
  const { activation } = cx.event;
  // The node activates only the workflows in this instance's plan.
  if (activation)
    return activate(definitions, definitions.get(activation.workflow)!, cx, activation);
}

/** Runs the function until its next wait or its end. If this throws, nothing commits. */
async function activate(
  definitions: Definitions,
  definition: Definition,
  cx: Delivery,
  activation: Activation,
): Promise<void> {
  const steps = cx.useSteps();
  try {
    if (activation.steps_opened) steps.skipOpening(activation.now_ms);
    // The event's earlier steps count as recorded, even if this attempt never reaches them.
    if (cx.event.has_steps && !steps.records) await steps.whenEarlierCommitted();
    const records = activation.next_records
      ? await readRecords(cx, activation)
      : activation.records;
    const replay = new Replay(cx, activation, records);
    const input = orRefuse(
      "its input does not match the schema; deploy a schema that accepts it",
      () => decode(definition.type.data, activation.input, "data"),
      Diverged,
    );
    const stop = await replay.call(() =>
      definition.call(input, new WorkflowContext(cx, replay, definition, definitions)),
    );
    if (steps.ending) await steps.ending;
    replay.close();
    if (steps.isOver) throw steps.suspension?.error ?? cx.signal.reason;
    if (stop.kind === "aborted") throw stop.error;
    steps.crashIfTesting();
    cx.effects.turn = turnOf(endingOf(stop, cx, replay, definition), cx, replay);
  } catch (error) {
    // A hook that swallowed the error would otherwise commit half an activation.
    if (error instanceof Unstorable) steps.fail({ outcome: "unstorable", error });
    else cx.fail(error);
    throw error;
  }
}

function turnOf(turn: Turn, cx: Delivery, replay: Replay): Turn {
  const { lastStep, records } = replay.steps;
  if (turn.ending !== "cancelled") replay.guard.checkPatches();
  const newRecords = replay.newRecords();
  if (newRecords.length > 0) turn.records = newRecords;
  if (replay.replies.length > 0) turn.replies = replay.replies;
  if (replay.cancellation === "raised") turn.cancellation_raised = true;
  if (lastStep !== undefined) turn.last_step = copyOf(records!.get(lastStep)!);
  const recorded = records?.finished.filter(({ name }) => name !== lastStep);
  // After an earlier attempt's steps, the node reads them all anyway.
  if (recorded?.length && !cx.event.has_steps) turn.steps = copiesOf(recorded);
  return turn;
}

function endingOf(stop: Stop, cx: Delivery, replay: Replay, definition: Definition): Turn {
  switch (stop.kind) {
    case "waiting": {
      const [wait, ...others] = stop.waits;
      return { ending: "waiting", wait, other_waits: others.length > 0 ? others : undefined };
    }
    case "continued":
      return { ending: "continued", value: stop.input };
    case "returned":
      return completion(replay, definition, stop.value);
    default:
      return failure(cx, replay, stop.error);
  }
}

function completion(replay: Replay, { type: { reply } }: Definition, returned: unknown): Turn {
  replay.guard.checkCaughtUp("its end");
  replay.checkUsed();
  const value = reply
    ? orRefuse("cannot encode its result", () => encodeInput(reply, returned ?? null, "result"))
    : null;
  // The node checks this too, but only a failure here reaches the log and `onError`.
  const nBytes = utf8Length(stringify(value));
  if (nBytes > RESULT_BYTES_MAX)
    throw new Unstorable(
      `its result has ${nBytes} bytes, and the limit is ${RESULT_BYTES_MAX}; store it in a step, and return a reference`,
    );
  return { ending: "completed", value };
}

/** Rethrows an error that retries or pauses the run instead of ending it. */
function failure(cx: Delivery, replay: Replay, error: unknown): Turn {
  if (error instanceof Unstorable || !(error instanceof Fatal || error instanceof Skip))
    throw error;
  if (replay.isUnhandled(error)) {
    if (replay.cancellation !== "requested") {
      cx.useSteps().fail({ outcome: "step_failed", error });
      throw error;
    }
    replay.cancelUnreachedWait();
    return { ending: "cancelled", error: describe(error) };
  }
  replay.guard.checkCaughtUp(`the error "${describe(error)}"`);
  if (error instanceof StepCancelled)
    return { ending: "cancelled", error: `the run was cancelled at "${error.step}"` };
  // A failed compensation must not look like a clean cancellation.
  if (replay.cancellation === "raised" && !(error instanceof StepFailed))
    return { ending: "cancelled", error: describe(error) };
  // A run that diverges instead has not failed.
  replay.guard.checkPatches();
  const { run, workflow } = replay.activation;
  cx.reportError("a workflow run has failed", error, { run, workflow });
  return { ending: "failed", error: describe(error) };
}

function copiesOf(steps: StoredStep[]): NewStep[] | undefined {
  const copies = steps.map(copyOf);
  let nBytes = 0;
  for (const copy of copies) {
    nBytes += utf8Length(stringify(copy));
    if (nBytes > COPIED_STEPS_BYTES_MAX) return undefined;
  }
  return copies;
}

function copyOf(step: StoredStep): NewStep {
  const { name, state, result, error, input_hash, started_ms, duration_ms, outcome_unknown } = step;
  if (state === "succeeded") return { name, input_hash, started_ms, duration_ms, result };
  const outcome = step.abandoned ? { abandoned: true } : { state, error };
  return { name, input_hash, started_ms, duration_ms, outcome_unknown, ...outcome };
}
