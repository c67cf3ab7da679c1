// A context with which a unit test calls one handler, without a node.

import type { HasDb, StateCx } from "../cx.js";
import { Delivery, type Host } from "../delivery.js";
import { type DataOf, type EventType, newEventId } from "../event.js";
import { defaultLogger } from "../log.js";
import { dataOf } from "../payload.js";

type Settable =
  | "state"
  | "resources"
  | "client"
  | "signal"
  | "group"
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
  db?: Db;
}

/** A context that shows the effects of its handler. */
export interface TestCx<State, Resources, Db = unknown>
  extends StateCx<State, Resources>, HasDb<Db> {
  /** The emitted events of a type, as their handlers would get them. */
  emitted<E extends EventType>(type: E): DataOf<E>[];
  /** The delay of each set timer in milliseconds, and `null` for each cancelled one. */
  readonly timers: Record<string, number | null>;
  /** The delay of the expiry, `null` if it was cancelled, and `undefined` if it is unchanged. */
  readonly expiresInMs: number | null | undefined;
  readonly isStateDeleted: boolean;
}

class TestDelivery extends Delivery implements TestCx<unknown, {}> {
  emitted<E extends EventType>({ topic, type, data }: E): DataOf<E>[] {
    const events =
      this.effects.emit?.filter((event) => event.topic === topic && event.type === type) ?? [];
    return events.map((event) => dataOf({ data: null, ...event }, data) as DataOf<E>);
  }

  get timers() {
    return this.effects.timers ?? {};
  }
  get expiresInMs() {
    return this.effects.expire_in_ms;
  }
  get isStateDeleted() {
    return this.effects.delete_state ?? false;
  }
}

/**
 * Creates a context for a direct call of a handler.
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
    group: options.group ?? "test",
    resources: options.resources ?? {},
    get client() {
      if (options.client) return options.client;
      throw new Error("the handler uses cx.client; give testCx a client, such as a testNode()");
    },
    logger: defaultLogger(),
    now: () => new Date(now),
    hasTimer: () => true,
    offerSchema: () => {},
  };
  const call = { signal, db: options.db, nEvents: 1, hasReturned: false, replySchema: undefined };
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
  });
  cx.state = options.state;
  return cx as unknown as TestCx<State, Resources, Db>;
}
