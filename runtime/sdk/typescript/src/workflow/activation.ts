// An activation: it calls a run's function from the top, and tells the node in a turn how far that came.

import { utf8Length } from "#platform";
import type { Delivery } from "../delivery.js";
import { Fatal, Skip, StepCancelled, StepFailed, Unstorable, describe } from "../errors.js";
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

type Ending = Pick<Turn, "ending" | "wait" | "value" | "error">;

/** Handles any workflow event. One without an activation needs only an ack, and the node then queues or buffers it. */
export async function handleForWorkflow(definitions: Definitions, cx: Delivery): Promise<void> {
  const { activation } = cx.event;
  if (!activation) return;
  try {
    cx.effects.turn = await activate(definitions, cx, activation);
  } catch (error) {
    // A hook that swallowed the error would otherwise commit half an activation.
    if (error instanceof Unstorable) cx.useSteps().fail({ outcome: "unstorable", error });
    else cx.fail(error);
    throw error;
  }
}

/** Runs the function until its next wait or its end. If this throws, nothing commits. */
async function activate(
  definitions: Definitions,
  cx: Delivery,
  activation: Activation,
): Promise<Turn> {
  // The node activates only the workflows in this instance's plan.
  const definition = definitions.get(activation.workflow)!;
  const steps = cx.useSteps();
  // The event's earlier steps count as recorded, even if this attempt never reaches them.
  const [records] = await Promise.all([
    readRecords(cx, activation),
    cx.event.has_steps && steps.whenEarlierCommitted(),
  ]);
  const replay = new Replay(activation, records, steps);
  const input = orRefuse(
    "its input does not match the schema; deploy a schema that accepts it",
    () => decode(definition.type.data, activation.input, "data"),
  );
  const stop = await replay.call(() =>
    definition.call(input, new WorkflowContext(cx, replay, definition, definitions)),
  );
  if (steps.isOver) throw steps.suspension?.error ?? cx.signal.reason;
  if (stop.kind === "aborted") throw stop.error;
  steps.crashIfTesting();
  const ending = endingOf(stop, cx, replay, definition);
  return {
    ...ending,
    records: replay.newRecords(),
    replies: replay.replies,
    cancellation_raised: replay.cancellation === "raised",
    // After an earlier attempt's steps, the node reads them all anyway.
    steps: cx.event.has_steps ? undefined : copiesOf(steps.finished),
  };
}

function endingOf(stop: Stop, cx: Delivery, replay: Replay, definition: Definition): Ending {
  switch (stop.kind) {
    case "waiting":
      return { ending: "waiting", wait: stop.wait };
    case "continued":
      return { ending: "continued", value: stop.input };
    case "returned":
      return completion(replay, definition, stop.value);
    default:
      return failure(cx, replay, stop.error);
  }
}

function completion(replay: Replay, { type: { reply } }: Definition, returned: unknown): Ending {
  replay.checkCaughtUp("its end");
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
function failure(cx: Delivery, replay: Replay, error: unknown): Ending {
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
  replay.checkCaughtUp(`the error "${describe(error)}"`);
  if (error instanceof StepCancelled)
    return { ending: "cancelled", error: `the run was cancelled at "${error.step}"` };
  // A failed compensation must not look like a clean cancellation.
  if (replay.cancellation === "raised" && !(error instanceof StepFailed))
    return { ending: "cancelled", error: describe(error) };
  const { run, workflow } = replay.activation;
  cx.reportError("a workflow run has failed", error, { run, workflow });
  return { ending: "failed", error: describe(error) };
}

/** The node takes all of an attempt's steps from a turn, or none. */
function copiesOf(steps: StoredStep[]): NewStep[] | undefined {
  const copies: NewStep[] = [];
  let nBytes = 0;
  for (const step of steps) {
    const { name, state, result, error, input_hash, started_ms, duration_ms } = step;
    const outcome =
      state === "succeeded" ? { result } : { error, outcome_unknown: step.outcome_unknown };
    const copy = { name, state, input_hash, started_ms, duration_ms, ...outcome };
    nBytes += utf8Length(stringify(copy));
    if (nBytes > COPIED_STEPS_BYTES_MAX) return undefined;
    copies.push(copy);
  }
  return copies;
}
