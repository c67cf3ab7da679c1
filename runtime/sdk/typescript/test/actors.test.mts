// Tickets, asks and maps on the real binary. The tests share one node, and each has its own topics and services.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import {
  AskError,
  Fatal,
  RequestError,
  RetryIn,
  type Ticket,
  event,
  isTicket,
  map,
  service,
} from "tidings";
import { testNode } from "tidings/testing";
import { z } from "zod";
import { Add, COUNT, recordingLogger, until } from "./support.mts";

const node = await testNode({ logger: recordingLogger() });
after(() => node.stop());

const CountTicket = z.custom<Ticket<number>>(isTicket);

/** Repeats an ask with an id and a short timeout until it is stored, for which a busy node needs longer. */
async function unanswered(ask: () => Promise<unknown>): Promise<AskError> {
  let result: unknown;
  await until(async () => {
    result = await ask().catch((error) => error);
    return !(result instanceof RequestError && result.isTransient);
  });
  assert.ok(result instanceof AskError, String(result));
  assert.equal(result.outcome, "pending");
  return result;
}

test("another service replies to a ticket, until it expires", async () => {
  const Own = Add.in("deferred");
  const data = z.object({ by: z.int(), ticket: CountTicket });
  const Passed = event({ topic: "passed", type: "passed.v1", key: null, data });
  const statuses: string[] = [];
  const front = service("front").on(Own, ({ by }, cx) => {
    const ticket = cx.ticket("1h", { services: ["back"] });
    cx.emit(Passed, { by, ticket }, by < 0 ? { delay: "2h" } : {});
    return ticket;
  });
  const back = service("back").on(Passed, ({ by, ticket }, cx) =>
    statuses.push(cx.replyTo(ticket, Own.reply, 2 * by)),
  );
  await node.start(front, back);
  assert.equal(await node.ask(front, Own, { key: "a", by: 2 }), 4);

  const pending = await unanswered(() =>
    node.ask(front, Own, { key: "a", by: -1 }, { id: "late", timeout: 100 }),
  );
  await node.advance("61m");
  await assert.rejects(node.waitForReply(front, Own, pending), { outcome: "expired" });
  await node.advance("1h");
  assert.deepEqual(statuses, ["sent", "expired"]);
});

test("a forgotten ticket is a dead letter", async () => {
  const Own = Add.in("forgotten");
  // @ts-expect-error: only JavaScript can omit the reply.
  const forgetful = service("forgetful").on(Own, (_, cx) => void cx.ticket("1h"));
  await node.start(forgetful);
  await assert.rejects(node.ask(forgetful, Own, { key: "a", by: 1 }), /took a ticket, but/);
});

test("the clock waits for a running ask, and a timeout names the failing service", async () => {
  const Own = Add.in("unanswered");
  const silent = service("silent").on(Own, ({ by }, cx) => {
    if (by < 0) throw new RetryIn("1d", "the bank is closed");
    return cx.ticket("1m");
  });
  await node.start(silent);
  const expiring = node.ask(silent, Own, { key: "a", by: 1 });
  await Promise.all([assert.rejects(expiring, { outcome: "expired" }), node.advance("2m")]);

  const ask = () => node.ask(silent, Own, { key: "b", by: -1 }, { id: "closed", timeout: 100 });
  await unanswered(ask);
  await node.settle();
  assert.match((await unanswered(ask)).message, /silent: .*the bank is closed/);
});

test("answers come as one event, and an answer after the timeout as a late one", async () => {
  const [Own, Start] = [
    Add.in("asked"),
    event({ topic: "starts", type: "start.v1", key: () => "a", data: z.array(z.int()) }),
  ];
  const asked = service("asked").on(Own, ({ by }, cx) => {
    if (by < 0) throw new Fatal("negative");
    if (by === 0 && cx.attempt === 1) throw new RetryIn("2h");
    return by;
  });
  const asking = service("asking", { state: z.array(z.string()), initial: () => [] })
    .on(Start, (amounts, cx) =>
      cx.askAll(
        asked,
        Own,
        amounts.map((by) => ({ key: `k${by}`, by })),
        "1h",
      ),
    )
    .onAnswers(Own, async (answers, cx) => {
      const outcomes = (await answers.all()).map(({ outcome }) => outcome);
      cx.state.push(`${answers.isLate ? "late" : "on time"}: ${outcomes}`);
    });
  await node.start(asked, asking);
  await node.publishAll(Start, [[], [1, -1, 0]]);
  await node.advance("3h");
  assert.deepEqual(await node.state(asking, "a"), [
    "on time: ",
    "on time: replied,dead_letter,timeout",
    "late: replied",
  ]);
});

test("the answers to a large ask come in pages", async () => {
  const [Own, Part] = [Add.in("wide"), Add.in("wide-parts")];
  const parts = service("wide-parts").on(Part, ({ by }) => by);
  const pageSizes: number[] = [];
  const wide = service("wide", COUNT)
    .on(Own, ({ by }, cx) => {
      const ticket = cx.ticket("1h");
      const requests = Array.from({ length: by }, (_, index) => ({ key: `k${index % 10}`, by: 1 }));
      cx.askAll(parts, Part, requests, "1h").withContext(ticket);
      return ticket;
    })
    .onAnswers(Part, async (answers, cx) => {
      for await (const page of answers.pages()) {
        pageSizes.push(page.length);
        for (const { reply = 0 } of page) cx.state += reply;
      }
      cx.replyTo(await answers.context(CountTicket), Add.reply, cx.state);
    });
  await node.start(parts, wide);
  assert.equal(await node.ask(wide, Own, { key: "a", by: 1_100 }), 1_100);
  assert.ok(pageSizes.length > 1);
});

test("entries commit with the state, and keys are listed by their first field", async () => {
  const data = z.object({ seller: z.string(), shop: z.int(), order: z.int() });
  const Sold = event({ topic: "sales", type: "sold.v1", key: ["seller", "shop"], data });
  const Open = map("open", { name: "integer", value: z.int() });
  // Each shop keeps its three highest orders.
  const shops = service("shops", COUNT).on(Sold, async ({ order }, cx) => {
    const open = cx.map(Open);
    open.set(order, (cx.state += 1));
    if (order === 99) throw new Fatal("refused");
    if ((await open.size()) > 3) open.delete((await open.range({ limit: 1 }))[0]![0]);
  });
  await node.start(shops);
  const sales = (...orders: number[]) => orders.map((order) => ({ seller: "a/b", shop: 1, order }));
  await node.publishAll(Sold, sales(8, 9, 100, 7));
  await node.settle();
  await node.publishAll(Sold, sales(99, 10, 11));
  // The node takes this key from the fields that the schema names.
  await node.publishRaw("sales", { type: Sold.type, data: { seller: "a/b", shop: 2, order: 1 } });
  await node.publish(Sold, { seller: "a", shop: 1, order: 1 });

  assert.deepEqual(await node.map(shops, ["a/b", 1], Open).snapshot({ reverse: true }), {
    state: 6,
    entries: [
      [100, 3],
      [11, 6],
      [10, 5],
    ],
    hasMore: false,
    size: 3,
  });
  const found = [];
  for await (const one of node.states(shops, { prefix: ["a/b"] })) found.push(one);
  assert.deepEqual(found, [
    ["a%2Fb/1", 6],
    ["a%2Fb/2", 1],
  ]);
});
