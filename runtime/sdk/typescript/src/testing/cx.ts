// A context with which a unit test calls one handler, without a node.

import type { HasDb, StateCx } from "../cx.js";
import { Delivery, type Host } from "../delivery.js";
import type { StepFailed } from "../errors.js";
import { type DataOf, type EventType, newEventId } from "../event.js";
import type { HistoryType } from "../history.js";
import type { Json } from "../json.js";
import { defaultLogger } from "../log.js";
import { dataOf } from "../payload.js";
import type { NewEvent, Progress } from "../protocol.js";
import { Row } from "../row.js";
import type { Ticket, TicketOptions } from "../ticket.js";
import type { Duration } from "../time.js";
import { NO_STORE, testTicket } from "./answers.js";
import { MemoryStepLog } from "./steps.js";

type Settable =
  | "state"
  | "resources"
  | "client"
  | "signal"
  | "service"
  | "eventId"
  | "eventType"
  | "topic"
  | "offset"
  | "key"
  | "attempt"
  | "fence";

/** The values that the handler finds in its context. */
export interface TestCxOptions<State, Resources, Db = unknown> extends Partial<
  Pick<StateCx<State, Resources>, Settable>
> {
  headers?: Record<string, string>;
  now?: Date;
  /** When the event was stored. Default: `now`. */
  storedAt?: Date;
  db?: Db;
  /** Steps recorded by earlier attempts, as each one's result or `StepFailed`. Their calls do not run. */
  steps?: Readonly<Record<string, unknown>>;
}

/** An ask that a handler made. */
export interface TestAsk {
  timeoutMs: number;
  context: Json | undefined;
  requests: { service: string; type: string; key: string | undefined; data: Json }[];
}

/**
 * A context that records its handler's effects. Its maps are in memory: populate them with `cx.map` before the call,
 * and read them in the same way afterwards.
 */
export interface TestCx<State, Resources, Db = unknown>
  extends StateCx<State, Resources>, HasDb<Db> {
  /**
   * Calls a handler whose steps may suspend the attempt, after which the handler's own promise never settles. This
   * promise then rejects with the call's retryable error, or with the broken rule. Without `run`, that error is an
   * unhandled rejection, which fails the test.
   *
   * ```ts
   * await assert.rejects(cx.run(() => placed(order, cx)), /503/);
   * ```
   */
  run<Result>(handler: () => Result | PromiseLike<Result>): Promise<Result>;
  /** The emitted events of a type, as their handlers would get them. */
  emitted<E extends EventType>(type: E): DataOf<E>[];
  /** The requests of a type in all asks, as their handlers would get them. */
  asked<E extends EventType>(type: E): DataOf<E>[];
  readonly asks: TestAsk[];
  /** The changes that the handler appended to the history, as a client would read them. */
  appended<Value>(history: HistoryType<Value>): Value[];
  ticket<Reply>(within: Duration, options?: TicketOptions): Ticket<Reply>;
  /** The tickets that the handler made. */
  readonly tickets: { ticket: string; withinMs: number; services: string[] }[];
  /** The JSON of the first reply to a ticket, or `undefined` if there is none. */
  repliedTo(ticket: Ticket<never>): Json | undefined;
  /** The delay of each set timer in milliseconds, and `null` for each cancelled one. */
  readonly timers: Record<string, number | null>;
  /** The time of each timer that was set with `setTimerAt`. */
  readonly timersAt: Record<string, Date>;
  /** The delay of the expiry, `null` if it was cancelled, and `undefined` if it is unchanged. */
  readonly expiresInMs: number | null | undefined;
  readonly isStateDeleted: boolean;
  /** Each finished step's result or failure. Pass them to another `testCx` to test a retry. */
  readonly steps: Record<string, Json | StepFailed>;
  /** The latest arguments to `progress`. */
  readonly lastProgress: Progress | undefined;
}

class TestDelivery extends Delivery implements TestCx<unknown, {}> {
  stepLog!: MemoryStepLog;
  storedTime!: Date;
  onAbandoned = (cause: unknown): void => {
    const message =
      "a step suspended the attempt, so its handler never returns; to expect that, call the handler in cx.run()";
    void Promise.reject(new Error(message, { cause }));
  };

  async run<Result>(handler: () => Result | PromiseLike<Result>): Promise<Result> {
    const abandoned = new Promise<never>((_, reject) => (this.onAbandoned = reject));
    const result = Promise.race([(async () => handler())(), abandoned]);
    const [{ status }] = await Promise.allSettled([result]);
    if (status === "fulfilled") this.usedSteps?.checkAwaited();
    await this.usedSteps?.ending;
    if (this.forcedFailure) throw this.forcedFailure.error;
    return result;
  }

  emitted<E extends EventType>(type: E): DataOf<E>[] {
    return dataOfType(this.effects.emit ?? [], type);
  }

  asked<E extends EventType>(type: E): DataOf<E>[] {
    return dataOfType(this.effects.asks?.flatMap((ask) => ask.requests) ?? [], type);
  }

  appended<Value>({ codec }: HistoryType<Value>): Value[] {
    const { changes = [], version = codec.version } = this.effects.history ?? {};
    return changes.map((change) => codec.decode(version, change).state);
  }

  override async storedAt(): Promise<Date> {
    return new Date(this.storedTime);
  }

  repliedTo(ticket: string): Json | undefined {
    return this.effects.ticket_replies?.find((reply) => reply.ticket === ticket)?.reply;
  }

  get asks() {
    return (this.effects.asks ?? []).map(({ timeout_ms, context, requests }) => ({
      timeoutMs: timeout_ms,
      context,
      requests: requests.map(({ service, type, key, data = null }) => ({
        service,
        type,
        key,
        data,
      })),
    }));
  }
  get tickets() {
    return Array.from(this.deferrals ?? [], ([ticket, { within_ms, services }]) => ({
      ticket,
      withinMs: within_ms,
      services,
    }));
  }
  get steps() {
    return this.stepLog.results;
  }
  get lastProgress() {
    return this.activity.progress;
  }
  get timers() {
    return this.effects.timers ?? {};
  }
  get timersAt() {
    const times = Object.entries(this.effects.timers_at ?? {});
    return Object.fromEntries(times.map(([name, timeMs]) => [name, new Date(timeMs)]));
  }
  get expiresInMs() {
    return this.effects.expire_in_ms;
  }
  get isStateDeleted() {
    return this.effects.delete_state ?? false;
  }
}

function dataOfType<E extends EventType>(
  events: NewEvent[],
  { topic, type, data }: E,
): DataOf<E>[] {
  return events
    .filter((event) => event.topic === topic && event.type === type)
    .map((event) => dataOf({ ...event, data: event.data ?? null }, data) as DataOf<E>);
}

/**
 * Creates a context for calling a handler directly.
 *
 * ```ts
 * const cx = testCx<Order>({ key: "7", state: { status: "new" } });
 * placed({ orderId: "7" }, cx);
 * assert.deepEqual(cx.timers, { grace: 60_000 });
 * ```
 */
export function testCx<State = undefined, Resources = {}, Db = unknown>(
  options: TestCxOptions<State, Resources, Db> = {},
): TestCx<State, Resources, Db> {
  const { now = new Date(), signal = new AbortController().signal } = options;
  const host: Host = {
    service: options.service ?? "test",
    resources: options.resources ?? {},
    get client() {
      if (options.client) return options.client;
      throw new Error("the handler uses cx.client; give testCx a client, such as a testNode()");
    },
    logger: defaultLogger(),
    now: () => new Date(now),
    hasTimer: () => true,
    handlerOfAnswers: () => host,
    offerSchema: () => {},
    read: NO_STORE.read,
    warn: (text) => host.logger.warn({}, text),
  };
  const suspension = new AbortController();
  const call = {
    stepLog: new MemoryStepLog(host.service, now, options.steps ?? {}),
    isBatch: false,
    isCancellable: false,
    abandon(error: unknown): void {
      cx.onAbandoned(error);
      suspension.abort();
    },
    get cancellation() {
      return signal.aborted ? signal.reason : undefined;
    },
    signal: AbortSignal.any([signal, suspension.signal]),
    timeoutMs: 0,
    db: options.db,
    nEvents: 1,
    hasReturned: false,
    replySchema: undefined,
  };
  const cx = new TestDelivery(host, call, {
    id: options.eventId ?? newEventId(),
    type: options.eventType ?? "test.v1",
    topic: options.topic ?? "test",
    offset: options.offset ?? 0,
    key: options.key ?? "",
    attempt: options.attempt ?? 1,
    fence: options.fence ?? 1,
    headers: Object.entries(options.headers ?? {}),
    time: now.toISOString(),
    data: null,
    run: 0,
    token: "",
    ticket: testTicket(),
    asked_ms: now.getTime(),
  });
  cx.stepLog = call.stepLog;
  cx.storedTime = options.storedAt ?? now;
  cx.row = new Row(undefined);
  cx.rawState = options.state;
  return cx as unknown as TestCx<State, Resources, Db>;
}
