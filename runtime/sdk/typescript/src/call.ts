// One call of a handler, from decoding its events to their outcomes.

import { utf8Length } from "#platform";
import { PagedAnswers } from "./answers.js";
import { checkBridgedKey } from "./bridged-key.js";
import { asHandler, inOwnContext } from "./context.js";
import {
  type CallView,
  Delivery,
  type Host,
  logOf,
  tellOfError,
  warnOfKeptFields,
} from "./delivery.js";
import {
  Fatal,
  RetryIn,
  Skip,
  StepCancelled,
  Unavailable,
  Unstorable,
  describe,
  traceOf,
} from "./errors.js";
import { dataOf, isTombstone } from "./payload.js";
import type { Handler, Plan } from "./plan.js";
import {
  type Activity,
  type EndedAsk,
  type LeasedEvent,
  type Outcome,
  type Turn,
  encodeOutcome,
} from "./protocol.js";
import type { Handover, Row } from "./row.js";
import type { Schema } from "./schema.js";
import type { Loaded } from "./state.js";
import type { Suspension } from "./step-policy.js";
import type { StepLog } from "./step-requests.js";
import { HOLD_MS_MAX, type Stragglers } from "./stragglers.js";
import { monotonicMs } from "./time.js";
import { inSpan, isTracing } from "./tracing.js";

export const RELEASE: Outcome = { outcome: "release" };

/** The outcomes that give an event up at once. */
const FATAL: readonly Outcome["outcome"][] = [
  "dead_letter",
  "undecodable",
  "unstorable",
  "step_failed",
];
/** The outcomes that use no attempt. */
const WAITING: readonly Outcome["outcome"][] = ["unavailable", "no_capacity", "diverged"];
/** The longest delay that a node accepts. The next attempt waits for the rest of a step's backoff. */
const DELAY_MS_MAX = 86_400_000;
/** A report may have 1.5 MiB, which includes a few fields around its outcomes. */
const OUTCOME_BYTES_MAX = (3 << 19) - 128;

export interface CallHost extends Host {
  readonly plan: Plan;
  readonly stragglers: Stragglers;
}

/** A call with or without a transaction, as its run sees it. */
export type Work = Pick<
  Call,
  "handler" | "events" | "startedAt" | "deadline" | "start" | "cancel" | "timeOut" | "activity"
> & {
  readonly handover?: Handover | undefined;
  /** Absent with a transaction, which its timeout rolls back. */
  extend?(): boolean;
};

/** The failure of a call that has timed out, unless it succeeds by `until`. */
interface Timeout {
  readonly outcome: Outcome["outcome"];
  readonly error: string;
  until: number;
}

/** The transaction around a call. */
interface TransactionView {
  readonly db: unknown;
  /** Whether the database is at fault, so that the transaction decides the outcome. */
  takesError(error: unknown): boolean;
}

export class Call implements CallView {
  readonly startedAt = monotonicMs();
  hasReturned = false;
  cancellation: DOMException | undefined;
  /** Set once a handler with a state has succeeded. */
  handover: Handover | undefined;
  /** The events that the handler gets. */
  readonly #deliveries: Delivery[] = [];
  /** For each event its delivery, or its outcome if it does not reach the handler. */
  readonly #parts: (Delivery | Outcome)[] = [];
  #stateBefore: Loaded | undefined;
  #controller: AbortController | undefined;
  #result: Promise<Outcome[]> | undefined;
  /** The calls of `next` by hooks that have not ended yet. */
  #inner: Set<Promise<unknown>> | undefined;
  /** Rejects the promises with which this call, its hooks and its span wait for the handler. */
  #waiters: ((error: unknown) => void)[] | undefined;
  #isAbandoned = false;
  #hasReachedHandler = false;
  #timeout: Timeout | undefined;
  /** Set once the outcomes no longer depend on the handler. */
  #isDecided = false;
  /** How long it may take. A step's timeout can extend that. */
  #allowedMs: number;

  constructor(
    private readonly host: CallHost,
    readonly handler: Handler,
    readonly events: readonly LeasedEvent[],
    readonly stepLog: StepLog & { holdUntil(deadline: number): void },
    private readonly transaction?: TransactionView,
  ) {
    this.#allowedMs = handler.timeoutMs;
  }

  get db(): unknown {
    return this.transaction?.db;
  }

  /** Created on demand, because it costs more than a small handler. */
  get signal(): AbortSignal {
    return (this.#controller ??= new AbortController()).signal;
  }

  get nEvents(): number {
    return this.#deliveries.length;
  }

  get isBatch(): boolean {
    return this.handler.isBatch ?? false;
  }

  get isCancellable(): boolean {
    return this.handler.policy.cancellable ?? this.host.plan.options.cancellable ?? false;
  }

  get activity(): Activity | undefined {
    return this.#deliveries[0]?.activity;
  }

  get replySchema(): Schema | undefined {
    return this.handler.role ? undefined : this.handler.type?.reply;
  }

  get timeoutMs(): number {
    return this.handler.timeoutMs;
  }

  get deadline(): number {
    return this.#timeout?.until ?? this.startedAt + this.#allowedMs;
  }

  get isOverdue(): boolean {
    return this.#timeout !== undefined && monotonicMs() < this.#timeout.until;
  }

  /** Gives an outcome for each event, and never fails. A synchronous handler needs no promise. */
  start(row: Row | undefined): Outcome[] | Promise<Outcome[]> {
    this.#decodeAll(row);
    const first = this.#deliveries[0];
    if (!first) return this.#finish();
    let pending: unknown;
    try {
      const invoke = () => asHandler(first, () => this.#invoke(first, 0));
      pending = inOwnContext(() =>
        isTracing()
          ? inSpan(this.host.service, first.event, () => this.#untilAbandoned(invoke))
          : invoke(),
      );
    } catch (error) {
      return this.#finishAfterSteps({ error });
    }
    if (!isPromiseLike(pending)) return this.#finishAfterSteps();
    this.#result = this.#untilAbandoned(() => pending).then(
      () => this.#finishAfterSteps(),
      (error: unknown) => this.#finishAfterSteps({ error }),
    );
    return this.#result;
  }

  allowUntil(deadline: number): void {
    this.#allowedMs = Math.max(this.#allowedMs, deadline - this.startedAt);
    this.stepLog.holdUntil(this.deadline);
  }

  /** Tells the handler to end. Its result no longer counts. */
  cancel(reason: DOMException): void {
    this.#isDecided = true;
    if (this.#timeout) this.#timeout.until = -Infinity;
    this.#abort(reason);
  }

  #abort(reason: DOMException): void {
    if (this.cancellation) return;
    this.cancellation = reason;
    (this.#controller ??= new AbortController()).abort(reason);
    this.host.stragglers.add(
      this.#deliveries.map(({ event }) => event),
      Promise.allSettled([this.#result, ...(this.#inner ?? [])]),
    );
  }

  abandon(error: unknown): void {
    this.#isAbandoned = true;
    const reason = new DOMException("the attempt is suspended", "AbortError");
    (this.#controller ??= new AbortController()).abort(reason);
    for (const reject of this.#waiters?.splice(0).reverse() ?? []) reject(error);
  }

  /** Throws if the running code belongs to a step of this call. */
  forbidInStep(action: string): void {
    this.#deliveries[0]?.usedSteps?.forbid(action);
  }

  /** Tells the handler of its timeout, and moves the deadline so that it can still succeed. Works only once. */
  extend(): boolean {
    if (this.#timeout) return false;
    const steps = this.#deliveries[0]?.usedSteps;
    const place = steps?.current === undefined ? "" : ` in the step "${steps.current.name}"`;
    const isStalled = Boolean(steps?.requests.nStalled);
    const outcome = isStalled ? "unavailable" : "timeout";
    const error = isStalled
      ? `the cluster has taken no step within the handler's timeout of ${this.timeoutMs} ms`
      : `the handler has exceeded its timeout of ${this.timeoutMs} ms${place}`;
    this.#timeout = { outcome, error, until: monotonicMs() + HOLD_MS_MAX };
    this.#abort(new DOMException(error, "TimeoutError"));
    return true;
  }

  /** Gives the outcomes in the handler's place. A running step's result is still recorded. */
  timeOut(): Outcome[] {
    this.extend();
    this.#isDecided = true;
    this.#renewAttempts();
    const { outcome, error } = this.#timeout!;
    return this.#parts.map((part) =>
      part instanceof Delivery ? failed(this.host, part.event, outcome, error) : part,
    );
  }

  #decodeAll(row: Row | undefined): void {
    let failedKey: string | undefined;
    for (const event of this.events) {
      const part = event.key && event.key === failedKey ? RELEASE : this.#decode(event, row);
      this.#parts.push(part);
      if (part instanceof Delivery) this.#deliveries.push(part);
      else if (part.outcome !== "skip") failedKey = event.key;
    }
  }

  #decode(event: LeasedEvent, row: Row | undefined): Delivery | Outcome {
    const postponed = this.host.stragglers.postpone(event);
    if (postponed) return postponed;
    const delivery = new Delivery(this.host, this, event);
    const { type, requests, keyed } = this.handler;
    try {
      delivery.data = requests
        ? new PagedAnswers(event.data as EndedAsk, event.answers, requests, delivery.reader)
        : dataOf(event, type?.data);
      // With `keyBy`, the payload decides whose state changes, whatever key a bridge has set.
      if (!keyed) checkBridgedKey(event, type);
    } catch (error) {
      if (isTombstone(event))
        return {
          outcome: "skip",
          error: "the event is a tombstone, which its handler does not accept",
        };
      // A malformed start or signal must not pause its key's run.
      const outcome = this.handler.role && !event.has_steps ? "dead_letter" : "undecodable";
      return failed(this.host, event, outcome, describe(error));
    }
    const codec = this.host.plan.state;
    if (!row || event.given_up || keyed === "original") return delivery;
    delivery.row = row;
    if (!codec) return delivery;
    try {
      this.#stateBefore = row.takeState(codec);
      warnOfKeptFields(this.host, "a state", this.#stateBefore.unknown);
      delivery.rawState = this.#stateBefore.state;
      return delivery;
    } catch (error) {
      return failed(this.host, event, "unreadable_state", describe(error));
    }
  }

  /** Runs the hooks from this index on, and the handler inside them. */
  #invoke(cx: Delivery, hookIndex: number): unknown {
    const { handle, onDeadLetter, isBatch, keyed } = this.handler;
    if (cx.event.given_up) return onDeadLetter?.(cx.data, cx.event.given_up, cx);
    // Hooks see each event once, as its copy.
    if (keyed === "original") return handle(cx.data, cx);
    const hook = this.host.plan.hooks[hookIndex];
    if (hook) return hook(cx, () => this.#next(cx, hookIndex + 1));
    this.#hasReachedHandler = true;
    const result = handle(isBatch ? [...this.#deliveries] : cx.data, cx);
    if (!this.replySchema) return result;
    const reply = (value: unknown) => (isBatch ? this.#replyToAll(value) : cx.reply(value));
    return isPromiseLike(result) ? Promise.resolve(result).then(reply) : reply(result);
  }

  /** Takes the replies of a batch: one for each event, or for each event that has not failed. */
  #replyToAll(returned: unknown): void {
    const replies: unknown[] = Array.isArray(returned) ? returned : [];
    const all = this.#deliveries;
    const items = replies.length === all.length ? all : all.filter((item) => !item.failure);
    if (items.length !== replies.length) {
      throw new Unstorable(
        `the handler returned ${replies.length} replies for ${all.length} events`,
      );
    }
    items.forEach((item, index) => {
      try {
        if (!item.failure) item.reply(replies[index]);
      } catch (error) {
        item.fail(error);
      }
    });
  }

  #next(cx: Delivery, hookIndex: number): Promise<void> {
    if (this.#isAbandoned) return Promise.reject(this.signal.reason);
    const inner = (this.#inner ??= new Set());
    const invoke = async () => void (await this.#untilAbandoned(() => this.#invoke(cx, hookIndex)));
    const running: Promise<void> = invoke().finally(() => inner.delete(running));
    inner.add(running);
    return running;
  }

  #untilAbandoned(work: () => unknown): Promise<unknown> {
    return new Promise((resolve, reject) => {
      (this.#waiters ??= []).push(reject);
      Promise.resolve(work()).then(resolve, reject);
    });
  }

  /** No step may be recorded after the outcome, and no retry may run beside its call. */
  #finishAfterSteps(thrown?: { error: unknown }): Outcome[] | Promise<Outcome[]> {
    const steps = this.#deliveries[0]!.usedSteps;
    if (!thrown) steps?.checkAwaited();
    const ending = steps?.ending;
    if (!ending) return this.#finishWithLastStep(thrown);
    this.hasReturned = true;
    return (this.#result = ending.then(() => this.#finishWithLastStep(thrown)));
  }

  /** Only an ack can carry a workflow's last step. */
  #finishWithLastStep(thrown?: { error: unknown }): Outcome[] | Promise<Outcome[]> {
    const outcomes = this.#finish(thrown);
    const recording = !outcomes[0]?.turn && this.#deliveries[0]!.usedSteps?.recordLast();
    return recording ? (this.#result = recording.then(() => outcomes)) : outcomes;
  }

  #finish(thrown?: { error: unknown }): Outcome[] {
    if (this.#isDecided) return [];
    if (this.#timeout) {
      // The abort may have caused any error, and a handler that knows of it may return with its work half done.
      const mayBeCutShort = this.#deliveries.some(
        (cx) => cx.hasSeenAbort || cx.usedSteps?.isHandlerStuck || cx.forcedFailure,
      );
      if (thrown || mayBeCutShort || this.#inner?.size) return this.timeOut();
      const text = "the handler has finished after its timeout; raise the timeout";
      logOf(this.host, this.events[0]!).warn(text, { timeoutMs: this.timeoutMs });
    }
    if (this.#inner?.size && !this.#isAbandoned) {
      const reason = "a hook returned before its handler finished; it must await next()";
      this.cancel(new DOMException(reason, "AbortError"));
      thrown ??= { error: reason };
    }
    this.hasReturned = true;
    this.#renewAttempts();
    return this.#parts.map((part) => {
      if (!(part instanceof Delivery)) return part;
      const forced = part.forcedFailure;
      if (forced) return suspended(this.host, part.event, forced);
      if (this.#wouldStrandRun(part, thrown)) {
        const error =
          "a hook cannot drop an event that a workflow run depends on; call next(), and throw neither Fatal nor Skip";
        return failed(this.host, part.event, "unstorable", error);
      }
      if (thrown && part.usedSteps?.isUnhandledFailure(thrown.error))
        return failed(this.host, part.event, "step_failed", thrown.error);
      if (part.failure) return this.#outcomeOf(part.event, part.failure.error, true);
      return thrown
        ? this.#outcomeOf(part.event, thrown.error, this.nEvents === 1)
        : this.#ack(part);
    });
  }

  /** Whether a hook would settle an event without which a workflow run can never continue. */
  #wouldStrandRun({ event, failure }: Delivery, thrown: { error: unknown } | undefined): boolean {
    const { role } = this.handler;
    if (!role || failure) return false;
    const isNeeded = role === "wake" || event.has_steps || this.#hasReachedHandler;
    const isDropped = thrown
      ? thrown.error instanceof Fatal || thrown.error instanceof Skip
      : !this.#hasReachedHandler;
    return isNeeded && isDropped;
  }

  /** After a finished step, the node counts this attempt as the first. */
  #renewAttempts(): void {
    const first = this.#deliveries[0];
    if (!first?.usedSteps?.records?.hasProgressed) return;
    const { attempts } = { ...this.host.plan.options.retry, ...this.handler.policy.retry };
    first.event.is_last_attempt = attempts === 1;
  }

  #ack(cx: Delivery): Outcome {
    const { event, effects, rawState, row, writes, usedSteps } = cx;
    const outcome: Outcome = { outcome: "ack", ...effects };
    if (event.has_steps && !event.given_up) {
      const unreached = usedSteps?.unreached;
      if (unreached?.length) outcome.unreached_steps = unreached;
      if (!usedSteps) outcome.steps_unopened = true;
    }
    if (!row) return outcome;
    const maps = writes?.encode();
    if (maps) outcome.maps = maps;
    try {
      const change =
        effects.delete_state || !this.#stateBefore
          ? undefined
          : this.host.plan.state?.encodeChange(rawState, this.#stateBefore);
      if (change?.json !== undefined) {
        outcome.state = change.json;
        outcome.stateText = change.text;
      }
      this.handover = { state: change?.next, writes };
    } catch (error) {
      return failed(this.host, event, "unstorable", `cannot store the state: ${describe(error)}`);
    }
    return outcome.turn ? this.#fitTurn(cx, outcome, outcome.turn) : outcome;
  }

  /** A node would refuse an oversized report without saying which run is at fault, or what to do. */
  #fitTurn(cx: Delivery, ack: Outcome, turn: Turn): Outcome {
    const nBytes = utf8Length(encodeOutcome(cx.event.token, ack, undefined));
    if (nBytes <= OUTCOME_BYTES_MAX) return ack;
    if (turn.steps?.length) {
      delete turn.steps;
      return this.#fitTurn(cx, ack, turn);
    }
    const error = `its once results, events, requests and state changes since the last wait have ${nBytes} bytes, and the limit is 1.5 MiB; return large values from steps, or add a short wf.sleep between them`;
    return suspended(this.host, cx.event, cx.unstorable(error));
  }

  #outcomeOf(event: LeasedEvent, error: unknown, isToBlame: boolean): Outcome {
    if (this.transaction?.takesError(error)) return RELEASE;
    return outcomeOf(this.host, event, error, isToBlame);
  }
}

/** The error of a whole batch does not say which event is to blame, so it settles none. */
export function outcomeOf(
  host: Host,
  event: LeasedEvent,
  error: unknown,
  isToBlame: boolean,
): Outcome {
  if (error instanceof RetryIn)
    return { outcome: "retry", error: describe(error), delay_ms: error.delayMs };
  if (error instanceof Unavailable) return failed(host, event, "unavailable", describe(error));
  if (error instanceof Skip && isToBlame) return { outcome: "skip", error: describe(error) };
  if (error instanceof StepCancelled && isToBlame) {
    // The node settles this outcome as cancelled, so error trackers must not see it.
    logOf(host, event).info("the cancelled job has ended", { step: error.step });
    return { outcome: "dead_letter", error: describe(error) };
  }
  if (error instanceof Unstorable && isToBlame) return failed(host, event, "unstorable", error);
  return failed(host, event, error instanceof Fatal && isToBlame ? "dead_letter" : "retry", error);
}

function suspended(host: Host, event: LeasedEvent, suspension: Suspension): Outcome {
  const { outcome, error: thrown, delayMs } = suspension;
  if (outcome === "release") return RELEASE;
  const error = describe(thrown);
  if (outcome === "skip") return { outcome, error };
  if (delayMs === undefined) return failed(host, event, outcome, thrown);
  if (thrown instanceof Error && !(thrown instanceof RetryIn))
    logOf(host, event).warn("a step has failed and will be retried", {
      error,
      delayMs,
      err: thrown,
    });
  return { outcome, error, delay_ms: Math.min(delayMs, DELAY_MS_MAX) };
}

/** The attempts of an event whose failures are warnings. */
const WARNED_ATTEMPTS = 20;

/** Logs a failure, and returns its outcome. Only a failure that no retry follows is an error, and has a trace. */
export function failed(
  host: Host,
  event: LeasedEvent,
  outcome: Outcome["outcome"],
  thrown: unknown,
): Outcome {
  const error = describe(thrown);
  const err = thrown instanceof Error ? thrown : undefined;
  const log = logOf(host, event);
  const isLast = FATAL.includes(outcome) || (event.is_last_attempt && !WAITING.includes(outcome));
  if (!isLast) {
    // A day of retries would otherwise log thousands of warnings for each event.
    const level = event.attempt > WARNED_ATTEMPTS ? "debug" : "warn";
    log[level]("the attempt has failed", { outcome, error, err });
    return { outcome, error };
  }
  log.error("the last attempt has failed", { outcome, error, err });
  void tellOfError(host, event, err ?? new Error(error));
  return err ? { outcome, error, trace: traceOf(err) } : { outcome, error };
}

/** The queries of many database libraries are no promises, and run only when they are awaited. */
function isPromiseLike(value: unknown): value is PromiseLike<unknown> {
  return typeof (value as PromiseLike<unknown> | undefined)?.then === "function";
}
