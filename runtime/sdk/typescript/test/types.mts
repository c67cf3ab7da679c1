// Wrong code must not compile. `tsc` checks this file, and nothing runs it.

import { type } from "arktype";
import pg from "pg";
import {
  type Answers,
  Client,
  type Cx,
  type DataOf,
  type HasTicket,
  type Json,
  type ReplyOf,
  type StateCx,
  type Ticket,
  event,
  history,
  isTicket,
  map,
  postgres,
  run,
  service,
  toSse,
} from "tidings";
import { testAnswers, testCx } from "tidings/testing";
import * as v from "valibot";
import { z } from "zod";
import { Add, COUNT, Noted } from "./support.mts";

const names = { topic: "t", type: "t.v1" };
const data = z.object({
  id: z.string(),
  note: z.string().optional(),
  n: z.string().transform(Number),
});
const Parsed = event({ ...names, data, key: "id" });
event({ ...names, data, key: ({ n }) => n.toFixed() });
event({ ...names, data: v.object({ id: v.number() }), key: "id" });
event({ ...names, data: type({ id: "string" }), key: "id" });
event({ ...names, data: z.object({ id: z.coerce.bigint() }), key: "id" });
event({ ...names, data, key: ["id", "n"] });
// @ts-expect-error: a field of the key may be missing.
event({ ...names, data, key: ["id", "note"] });
// @ts-expect-error: the key is misspelled.
event({ ...names, data, key: "di" });
// @ts-expect-error: the key may be missing.
event({ ...names, data, key: "note" });
// @ts-expect-error: an unordered event must say so.
event({ ...names, data });

const plain = service("plain");
plain.on(Parsed, ({ n }) => n satisfies number);
plain.on(Add, async ({ by }) => by);
plain.on(Add.withoutReply(), async () => {});
// @ts-expect-error: the reply is missing.
plain.on(Add, async () => {});
// @ts-expect-error: the reply is missing.
plain.on(Add, () => {});
// @ts-expect-error: the reply is missing, although a coercion would take anything.
plain.on(event({ ...names, data, key: null, reply: z.coerce.bigint() }), () => {});
// @ts-expect-error: the event has no such field.
plain.on(Parsed, (parsed) => parsed.m);
// @ts-expect-error: the reply is a number.
plain.on(Add, () => "1");
// @ts-expect-error: the reply is a number.
plain.on(Add, async () => "1");
// @ts-expect-error: one path has no reply.
plain.on(Add, ({ by }) => (by > 0 ? by : undefined));
// @ts-expect-error: a field is missing.
plain.on(Noted, (_, cx) => cx.emit(Add, { key: "a" }));
// @ts-expect-error: the service has no state.
plain.on(Noted, (_, cx) => cx.state);
// @ts-expect-error: the service has no state.
plain.onTimer("late", () => {});
// @ts-expect-error: the unit is unknown.
plain.on(Noted, () => {}, { timeout: "10 seconds" });
// @ts-expect-error: the data is unknown.
plain.onAny("*", (any) => any.id);
// @ts-expect-error: the reply is a number.
plain.onBatch(Add, (items) => items.map(() => "1"));
// @ts-expect-error: the replies are missing.
plain.onBatch(Add, () => {});
plain.onBatch(Add.withoutReply(), () => {});

const Order = z.object({ status: z.enum(["new", "paid"]), lines: z.array(z.string()) });
const Pay = event({ ...names, data, key: "id", reply: Order });
const orders = service("orders", { state: Order, initial: () => ({ status: "new", lines: [] }) });
orders.on(Pay, () => ({ status: "paid", lines: [] }));
orders.on(Pay, async (_, cx) => ({ status: "paid", lines: cx.state.lines }));
// @ts-expect-error: the status is misspelled.
orders.on(Noted, (_, cx) => (cx.state.status = "payed"));
// @ts-expect-error: a reaction has no state.
orders.on(Noted, () => {}, { onDeadLetter: (_, __, cx) => cx.state });
// @ts-expect-error: a stateful service takes no batches.
orders.onBatch(Noted, () => {});
// @ts-expect-error: the initial state is missing.
service("a", { state: Order });
// @ts-expect-error: the initial state is incomplete.
service("a", { state: Order, initial: () => ({ status: "new" }) });
// @ts-expect-error: a stateful service cannot broadcast.
service("a", { ...COUNT, broadcast: true });

const Door = z.discriminatedUnion("is", [
  z.object({ is: z.literal("open") }),
  z.object({ is: z.literal("locked"), code: z.int() }),
]);
service("doors", { state: Door.nullable(), initial: () => null }).on(Noted, (_, cx) => {
  cx.state = cx.state?.is === "locked" && cx.state.code === 7 ? { is: "open" } : null;
});

const save = (note: DataOf<typeof Noted>, cx: Cx<{ notes: Set<string> }>) =>
  cx.resources.notes.add(note);
plain.resource("notes", async () => new Set<string>()).on(Noted, save);
// @ts-expect-error: the resource is missing.
plain.on(Noted, save);

const stored = service("stored", { database: postgres(new pg.Pool()) }).resource("n", () => 1);
stored.on(Add, async (_, cx) => (await cx.db.query<{ n: number }>("select 1 as n")).rows[0]!.n);
stored.around((cx, next) => (cx.db satisfies pg.PoolClient).query("select 1").then(next));
// @ts-expect-error: the method is misspelled.
stored.on(Noted, (_, cx) => cx.db.qeury("select 1"));
// @ts-expect-error: a task has no transaction.
stored.task("poll", async (cx) => cx.db);
// @ts-expect-error: the service has no database.
plain.on(Noted, (_, cx) => cx.db);

type Order = ReplyOf<typeof Pay>;
const OrderTicket = z.custom<Ticket<Order>>(isTicket);
const Passed = event({ ...names, key: null, data: z.object({ ticket: OrderTicket }) });
const defer = (_: unknown, cx: StateCx<Order> & HasTicket<Order>) => cx.ticket("1m");
orders.on(Pay, defer);
defer(null, testCx<Order>());
orders.on(Pay, async ({ n }, cx) =>
  n > 0 ? cx.ticket("1m", { services: [plain, "b"] }) : cx.state,
);
plain.on(Passed, ({ ticket }, cx) => cx.replyTo(ticket, Order, { status: "paid", lines: [] }));
plain.onBatch(Add, (items) => items.map((item) => item.data.by || item.ticket("1m")));
v.parse(v.object({ t: v.custom<Ticket<number>>(isTicket) }), null).t satisfies Ticket<number>;
type({ t: type("string").narrow(isTicket<number>) }).assert(null).t satisfies Ticket<number>;
// @ts-expect-error: the ticket takes an order.
plain.on(Passed, ({ ticket }, cx) => cx.replyTo(ticket, Order, 1));
// @ts-expect-error: the schema is not that of the ticket.
plain.on(Passed, ({ ticket }, cx) => cx.replyTo(ticket, z.int(), 1));
// @ts-expect-error: this ticket takes a number.
plain.on(Add, (_, cx) => (cx.emit(Passed, { ticket: cx.ticket("1m") }), 1));
// @ts-expect-error: a string is no ticket.
plain.on(Noted, (note, cx) => cx.replyTo(note, z.int(), 1));
// @ts-expect-error: the event is no request.
plain.on(Noted, (_, cx) => cx.ticket("1m"));

const Book = event({ topic: "t", type: "book.v1", key: null, data, reply: z.string() });
orders.on(Noted, (key, cx) =>
  cx.ask("a", Add, { key, by: 1 }, "1m").andAll(plain, Book, [{ id: key, n: "1" }]),
);
orders.onAnswers([Add, Book], async (answers, cx) => {
  for (const answer of await answers.all()) {
    if (answer.type === Book.type) answer.request.n satisfies number;
    else if (answer.outcome === "replied") answer.reply satisfies number;
    else if (answer.outcome === "dead_letter") answer.error satisfies string;
  }
  (await answers.of(Book))[0]?.reply satisfies string | undefined;
  cx.replyTo(await answers.context(OrderTicket), Order, cx.state);
  // @ts-expect-error: the handler does not list this type.
  await answers.of(Pay);
  // @ts-expect-error: the reply may be missing.
  (await answers.of(Add))[0]!.reply.toFixed();
});
const added = (_: Answers<typeof Add>) => {};
orders.onAnswers(Add, added, { onDeadLetter: added });
added(testAnswers(Add, [{ request: { key: "a", by: 1 }, reply: 1 }]));
// @ts-expect-error: the reply is a number.
testAnswers(Add, [{ request: { key: "a", by: 1 }, reply: "1" }]);
// @ts-expect-error: the handler takes other answers.
orders.onAnswers(Book, added);
// @ts-expect-error: the type declares no reply.
orders.on(Noted, (note, cx) => cx.ask("a", Noted, note, "1m"));
// @ts-expect-error: a field is missing.
orders.on(Noted, (key, cx) => cx.askAll("a", Add, [{ key }], "1m"));
// @ts-expect-error: the service has no state.
plain.on(Noted, (key, cx) => cx.ask("a", Add, { key, by: 1 }, "1m"));
// @ts-expect-error: the service has no state.
plain.onAnswers(Add, () => {});

const ByTime = map("by-time", { name: ["integer", "string"], value: Order });
const Counts = map("counts", { value: z.int() });
orders.on(Noted, async (note, cx) => {
  const byTime = cx.map(ByTime);
  byTime.set([1, note], { status: "new", lines: [] });
  (await byTime.range({ prefix: [1], to: [1, "b"] }))[0]?.[0][0] satisfies number | undefined;
  (await cx.map(Counts).range({ prefix: note }))[0] satisfies [string, number] | undefined;
  // @ts-expect-error: the name has two parts.
  byTime.delete([1]);
  // @ts-expect-error: the first part is a number.
  await byTime.range({ prefix: [note] });
  // @ts-expect-error: the value is a number.
  cx.map(Counts).set(note, note);
});
// @ts-expect-error: the service has no state.
plain.on(Noted, (_, cx) => cx.map(Counts));

const client = new Client({ logger: console });
(await client.ask(orders, Add, { key: "a", by: 1 })) satisfies number;
(await client.state(orders, "7"))?.status satisfies "new" | "paid" | undefined;
(await client.map(orders, ["a", 7], Counts).snapshot()).state?.lines satisfies string[] | undefined;
for await (const [, order] of client.states(orders)) order?.lines satisfies string[] | undefined;
// @ts-expect-error: a client only reads.
client.map(orders, "7", Counts).set("a", 1);
// @ts-expect-error: publishers give the input of the schema.
await client.publish(Parsed, { id: "a", n: 1 });
// @ts-expect-error: the type declares no reply.
await client.ask(orders, Noted, "a");
// @ts-expect-error: the service has no state.
await client.state(plain, "7");
// @ts-expect-error: the time is missing.
await client.schedule(Noted, "a", {});

const Statuses = history({ change: z.object({ status: z.enum(["new", "paid"]) }), keep: 10 });
orders.on(Noted, async (_, cx) => {
  cx.append(Statuses, { status: "paid" });
  typeOf(await cx.storedAt()).is<Date>();
  // @ts-expect-error: there is no such status.
  cx.append(Statuses, { status: "lost" });
});
// @ts-expect-error: the service has no state.
plain.on(Noted, (_, cx) => cx.append(Statuses, { status: "paid" }));
// @ts-expect-error: a workflow has no history.
orders.workflow(Parsed, (_, wf) => wf.once("a", (cx) => cx.append(Statuses, { status: "paid" })));
// @ts-expect-error: the upgrade returns another type.
history({ change: z.int(), version: 2, upgrade: () => "1" });

const statuses = client.history(orders, "7", Statuses);
typeOf((await statuses.range({ after: 1 }))[0]!.value.status).is<"new" | "paid">();
typeOf((await statuses.stateAt(1))?.lines).is<string[] | undefined>();
typeOf(await client.history("orders", "7", Statuses).stateAt(1)).is<Json | undefined>();
for await (const update of statuses.watch({ after: new Headers().get("last-event-id") })) {
  if (update.kind === "change") typeOf(update.value.status).is<"new" | "paid">();
  else typeOf(update.state?.lines).is<string[] | undefined>();
  toSse(update);
  // @ts-expect-error: a change has no state.
  update.state satisfies unknown;
}
for await (const { state } of client.watch(orders, "7"))
  typeOf(state?.lines).is<string[] | undefined>();
// @ts-expect-error: the service has no state.
client.watch(plain, "7");

orders.on(Parsed, (_, cx) => cx.state.lines, { keyBy: ({ note }) => note, priority: "low" });
orders.on(Add.withoutReply(), () => {}, { keyBy: ({ key, by }) => [key, by] });
// @ts-expect-error: the event has no such field.
orders.on(Parsed, () => {}, { keyBy: (parsed) => parsed.m });
// @ts-expect-error: a key is chosen without waiting.
orders.on(Parsed, () => {}, { keyBy: async ({ id }) => id });
// @ts-expect-error: the type declares a reply.
orders.on(Add, () => 1, { keyBy: () => "a" });
// @ts-expect-error: the service has no state.
plain.on(Parsed, () => {}, { keyBy: () => "a" });
// @ts-expect-error: a timer keeps its key.
orders.onTimer("a", () => {}, { keyBy: () => "a" });

await run(plain, orders, { drainTimeout: "5s" });
// @ts-expect-error: the option is misspelled.
await run(plain, { drainTimout: "5s" });

type Same<A, B> = [A, B] extends [B, A] ? (0 extends 1 & A ? false : true) : false;
declare function typeOf<A>(value: A): {
  is<B>(...proof: Same<A, B> extends true ? [] : [never]): void;
};
declare const cx: Cx;
declare class Money {
  cents: bigint;
  note: string | null;
  format(): string;
}
interface Tree {
  at: string;
  children: Tree[];
  tag?: "a" | "b";
}

typeOf(await cx.step("a", async (key) => key.length)).is<number>();
typeOf(await cx.step("a", async () => {})).is<null>();
typeOf(await cx.step("a", () => [1].find(Boolean), { input: 1 })).is<number | null>();
typeOf(await cx.step("a", () => ["a", true] as const)).is<["a", true]>();
typeOf(await cx.step("a", () => new Money())).is<{ cents: number | bigint; note: string | null }>();
typeOf((await cx.step("a", () => ({}) as Tree)).children[0]!.at).is<string>();
typeOf((await cx.step("a", () => ({}) as Tree)).tag).is<"a" | "b" | undefined>();
typeOf(await cx.step("a", (): unknown => 1)).is<Json>();
typeOf(await cx.step("a", (): Json => 1)).is<Json>();
typeOf(await cx.step("a", () => ({ none: null }))).is<{ none: null }>();
typeOf(await cx.step("a", () => cx.step("b", (key) => key))).is<string>();
const rows = await cx.step("a", () => Object.assign([{ n: 1 }], { count: 1 }));
typeOf(rows).is<{ n: number }[]>();
// @ts-expect-error: a date would come back as a string.
await cx.step("a", () => [{ at: new Date() }]);
typeOf(await cx.step("a", async () => new Date(), { result: z.coerce.date() })).is<Date>();
typeOf((await cx.step("a", () => ({ id: "a", n: "1" }), { result: data })).n).is<number>();
// @ts-expect-error: the call does not return what the schema takes.
await cx.step("a", () => ({ id: 1 }), { result: data });
// @ts-expect-error: JSON has no Map.
await cx.step("a", async () => ({ all: [new Map<string, number>()] }));
// @ts-expect-error: JSON has no bytes.
await cx.step("a", () => Buffer.from("a"));
// @ts-expect-error: the body of the response was not read.
await cx.step("a", () => fetch("/"));
// @ts-expect-error: a list of JSON has no holes.
await cx.step("a", () => [1, undefined]);
// @ts-expect-error: a batch has no steps.
service("a").onBatch(Noted, (_, cx) => cx.step("a", () => 1));
// @ts-expect-error: a reaction has no steps.
service("a").on(Noted, () => {}, { onDeadLetter: (_, __, cx) => cx.step("a", () => 1) });
// @ts-expect-error: a limit has one rate.
service("a", { limit: { perSecond: 1, perHour: 10 } });
// @ts-expect-error: there is no such priority.
service("a").on(Noted, () => {}, { priority: "urgent" });
// @ts-expect-error: an id needs its topic.
await client.cancelEvent(orders, "id");
