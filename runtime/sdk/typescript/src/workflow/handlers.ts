// The handlers behind workflows: they route starts, signals, timers and answers to the right run.

import type { PagedAnswers } from "../answers.js";
import type { Delivery } from "../delivery.js";
import { Fatal, Skip, Unstorable } from "../errors.js";
import { stringify } from "../json.js";
import type { TimerData } from "../protocol.js";
import { deadlineOf } from "../ticket.js";
import { activate } from "./activation.js";
import {
  CANCEL_TIMER_PREFIX,
  EARLY_SIGNAL_KEPT_MS,
  EXPIRY_TIMER,
  PARENT_HEADER,
  RUN_HEADER,
  SIGNALS_TIMER,
  type StoredRun,
  type StoredSignal,
  TERMINATE_TIMER_PREFIX,
  TICKETS_MAX,
  WAKE_TIMER,
  describeRun,
  token,
} from "./format.js";
import { RunJournal } from "./journal.js";
import { CANCELLED_IN_QUEUE, RunStore } from "./store.js";
import type { Definitions } from "./types.js";

const HANDLERS = { start, signal, timer, answers };

/** The part that an event plays in workflows. */
export type WorkflowRole = keyof typeof HANDLERS;

export async function handleForWorkflow(
  role: WorkflowRole,
  definitions: Definitions,
  cx: Delivery,
): Promise<void> {
  try {
    if (!cx.key) throw new Fatal(`${cx.eventType} belongs to a workflow, so it needs a key`);
    await HANDLERS[role](new RunStore(cx, definitions));
  } catch (error) {
    // A hook that swallowed the error would otherwise commit half an activation.
    if (error instanceof Unstorable) cx.useSteps().fail({ outcome: "unstorable", error });
    else cx.fail(error);
    throw error;
  }
}

async function start(store: RunStore): Promise<void> {
  const { cx, ticket } = store;
  const { id, type, topic } = cx.event;
  const [open, other] = await Promise.all([store.openRun(), store.otherRun(token(id))]);
  const known = open?.id === id ? open : other;
  if (known) return join(store, known);
  if (open && store.definitions.get(type)?.options.ifRunning === "skip")
    return skip(store, `${describeRun(open)} is still open for this key`);
  const run: StoredRun = {
    id,
    workflow: type,
    topic,
    seed: token(`${cx.event.original_service ?? cx.service}\n${cx.key}\n${id}\n${type}`),
    state: open ? "queued" : "open",
    input: { json: payloadOf(cx) },
    started_ms: store.nowMs(),
    parent: cx.header(PARENT_HEADER),
    caller: cx.event.caller,
    tickets: ticket ? [ticket] : undefined,
    generation: 0,
    has_journal: false,
    tail: [],
  };
  if (!open) return activate(store, run, {});
  const journal = new RunJournal(cx, run);
  run.input = journal.place(run.input);
  if (store.cancellationOf(run)) {
    await store.finish(run, CANCELLED_IN_QUEUE);
  } else {
    await store.enqueue(run, open);
    store.save(run);
  }
  await journal.flush();
}

/** A repeated start by the same caller shares the first run's result. */
function join(store: RunStore, run: StoredRun): void {
  const { cx, ticket } = store;
  if (run.workflow !== cx.eventType)
    throw new Fatal(`this ID already belongs to ${describeRun(run)}; use another ID`);
  if (!ticket) return;
  const { caller } = cx.event;
  if (caller && (run.caller ?? caller) !== caller)
    return store.fail(ticket, "this ID belongs to another caller's run; use another ID");
  if (run.finished_ms) return store.answerWith(ticket, run);
  const others = (run.tickets ?? []).filter(
    (it) => it !== ticket && deadlineOf(it) > store.nowMs(),
  );
  if (others.length >= TICKETS_MAX)
    return store.fail(
      ticket,
      `${TICKETS_MAX} callers are already waiting for ${describeRun(run)}; fetch its result with a run handle`,
    );
  store.save({ ...run, tickets: [...others, ticket] });
}

async function signal(store: RunStore): Promise<void> {
  const { cx, ticket } = store;
  const { topic, offset, id, type } = cx.event;
  const arrived_ms = cx.time.getTime();
  const signal: StoredSignal = {
    topic,
    offset,
    id,
    type,
    json: payloadOf(cx),
    arrived_ms,
    run: cx.header(RUN_HEADER),
    ticket,
  };
  const run = await store.targetOf(signal, await store.openRun());
  if (run?.finished_ms)
    return skip(store, `the signal arrived too late: ${describeRun(run)} has finished`);
  if (run && store.mayReceive(run, signal)) {
    const { wait, generation, dequeued_ms = -Infinity } = run;
    if (!signal.run && !wait && !generation && arrived_ms <= dequeued_ms)
      return skip(
        store,
        "the signal arrived too late: its run has finished, and the next run had not begun",
      );
    const mayEndWait = wait?.kind === "receive" && wait.types?.includes(type);
    return mayEndWait ? activate(store, run, { signal }) : store.buffer(signal, run);
  }
  const isEarly = signal.run ? !run : !(await store.hasHistory());
  if (isEarly)
    return store.buffer({ ...signal, expires_ms: store.nowMs() + EARLY_SIGNAL_KEPT_MS }, undefined);
  if (!run) return skip(store, "the signal arrived too late: this key's last run has finished");
  throw new Fatal(
    `${describeRun(run)} does not receive ${type}; redrive the signal once its run is open`,
  );
}

async function timer(store: RunStore): Promise<void> {
  const { name, due_ms } = store.cx.data as TimerData;
  const nowMs = Math.max(store.nowMs(), due_ms);
  if (name === EXPIRY_TIMER) return store.expire(nowMs);
  if (name === SIGNALS_TIMER) return store.expireSignals(nowMs);
  const open = await store.openRun();
  if (name === WAKE_TIMER) return open && activate(store, open, { dueMs: due_ms });
  const prefix = [CANCEL_TIMER_PREFIX, TERMINATE_TIMER_PREFIX].find((it) => name.startsWith(it));
  if (!prefix) throw new Error(`this library does not know the timer "${name}"; upgrade it`);
  // The queued runs go first, so that none of them is opened.
  await store.cancelQueued(name.slice(prefix.length));
  if (store.cx.checkpoint) return;
  const cancellation = open && store.cancellationOf(open);
  if (!cancellation || (cancellation === "cancel" && open.cancellation === "raised")) return;
  await activate(store, open, {});
}

async function answers(store: RunStore): Promise<void> {
  const answers = store.cx.data as PagedAnswers;
  if (answers.isLate) return;
  const [run, { context, items }] = await Promise.all([store.openRun(), answers.undecoded()]);
  if (!run?.wait?.token || run.wait.token !== context) return;
  const results = items.map(({ outcome, reply, error }) => ({
    outcome,
    reply: reply ?? undefined,
    error,
  }));
  await activate(store, run, { results, wasCancelling: run.cancellation === "requested" });
}

/** A skipped event cannot reply, so a request is acknowledged with a failure instead. */
function skip(store: RunStore, reason: string): void {
  if (!store.ticket) throw new Skip(reason);
  store.fail(store.ticket, reason);
}

/** The event's payload as JSON text. Its schema has already accepted it. */
function payloadOf(cx: Delivery): string {
  const { data, data_base64 } = cx.event;
  return data === null && data_base64 ? new TextDecoder().decode(cx.payload) : stringify(data);
}
