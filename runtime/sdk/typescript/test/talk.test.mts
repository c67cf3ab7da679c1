// Tickets and asks: what the library reports for them, and how it reads answers. A script plays the node.

import assert from "node:assert/strict";
import { suite, test } from "node:test";
import { type } from "arktype";
import { Client, Fatal, type Schema, type Ticket, event, isTicket, service } from "tidings";
import { testAnswers, testCx, testTicket } from "tidings/testing";
import * as v from "valibot";
import { z } from "zod";
import { jsonSchemaOf } from "../dist/json-schema.js";
import { checkReplies, fromColumn, toColumn } from "../dist/postgres/replies.js";
import { decode } from "../dist/schema.js";
import { ScriptedNode, add, problem } from "./scripted-node.mts";
import { Add, COUNT, Noted } from "./support.mts";

const Echo = event({
  topic: "echo",
  type: "echo.v1",
  key: null,
  data: z.string(),
  reply: z.string(),
});
const TICKET = testTicket<number>();
const ASKED = { wants_reply: true, ticket: TICKET, asked_ms: 1_000 };

const echo = (data: string, fields: object = ASKED) => ({
  topic: "echo",
  type: Echo.type,
  data,
  ...fields,
});

/** The event with the answers to an ask of the type `Add`. */
function ended(key: string, data: object, answers?: object): object {
  const names = { topic: "tidings.timers.counter", type: "tidings.answers.add.v1" };
  return { ...names, key, data: { key, ask: 7, timed_out: false, ...data }, answers };
}

function item(index: number, outcome: string, fields: object = {}): object {
  const request = { service: "other", type: Add.type, key: "k", data: { key: "k", by: index } };
  return { index, ...request, outcome, ...fields };
}

suite("tickets and asks", () => {
  test("only the call's own ticket defers a reply that is a string", async (t) => {
    const node = await ScriptedNode.listen(t);
    const foreign = `${testTicket()}.5`;
    node.grantApart(echo("later"), echo(foreign), echo("later", {}), add("a", 1, ASKED));
    const tickets: string[] = [];
    node.start(
      service("counter")
        .on(Echo, (text, cx) => {
          cx.ticket("5s", { services: ["a"] });
          const ticket = cx.ticket("1s", { services: [{ name: "b" }] });
          tickets.push(ticket);
          return text === "later" ? ticket : text;
        })
        .on(Add, () => testTicket<number>()),
    );
    assert.deepEqual(await node.settled(), ["ack", "ack", "ack", "unstorable"]);
    assert.deepEqual(tickets, [`${TICKET}.2000`, `${TICKET}.2000`, "t1.void"]);
    assert.deepEqual(
      node.outcomes.slice(0, 3).map(({ reply, reply_later }) => [reply, reply_later]),
      [
        [undefined, { within_ms: 1_000, services: ["a", "b"] }],
        [foreign, undefined],
        [undefined, undefined],
      ],
    );
    assert.match(node.outcomes[3].error, /only a ticket that this call created/);
  });

  test("an item of a batch and a reaction reply to tickets, and a watcher does not reply", async (t) => {
    const node = await ScriptedNode.listen(t);
    const given_up = { reason: "fatal", error: "" };
    node.grant(add("a", 1, ASKED), add("b", 2, ASKED));
    node.grantApart(add("c", 3, { given_up }), echo("watched"));
    node.start(
      service("counter")
        .on(Echo.withoutReply(), () => "ignored")
        .onBatch(
          Add,
          ([first, second]) => {
            second!.replyTo(TICKET, Add.reply, 2);
            return [first!.ticket("1m"), 0];
          },
          { onDeadLetter: ({ by }, _, cx) => cx.replyTo(TICKET, Add.reply, by) },
        ),
    );
    await node.settled();
    const [first, second, reaction, watched] = node.outcomes;
    assert.deepEqual([first.reply_later.within_ms, first.ticket_replies], [60_000, undefined]);
    assert.deepEqual(second.ticket_replies, [{ ticket: TICKET, reply: 2 }]);
    assert.deepEqual(reaction.ticket_replies, [{ ticket: TICKET, reply: 3 }]);
    assert.deepEqual([watched.outcome, watched.reply], ["ack", undefined]);
  });

  test("a batch returns a reply for each event, or for each that it has not failed", async (t) => {
    const node = await ScriptedNode.listen(t);
    node.grant(add("a", -1, ASKED), add("b", 2, ASKED), add("c", 3, ASKED));
    node.grant(add("d", 0, ASKED));
    node.start(
      service("counter").onBatch(Add, (items) => {
        for (const item of items) if (item.data.by < 0) item.fail(new Fatal());
        return items.filter(({ data }) => data.by > 0).map(({ data }) => 3 / (data.by - 1));
      }),
    );
    assert.deepEqual(await node.settled(), ["dead_letter", "ack", "unstorable", "unstorable"]);
    assert.equal(node.outcomes[1].reply, 3);
    assert.match(node.outcomes[3].error, /0 replies for 1 events/);
  });

  test("an expired ticket gets nothing, and a malformed one fails the call", () => {
    const cx = testCx({ now: new Date(10) });
    const [open, expired] = [11, 10].map((ms) => testTicket<number>({ deadline: new Date(ms) }));
    const nobody = "t1.void" as Ticket<number>;
    const tickets = [open!, expired!, nobody];
    assert.deepEqual(
      tickets.map((ticket) => cx.replyTo(ticket, Add.reply, 1)),
      ["sent", "expired", "sent"],
    );
    assert.deepEqual(
      tickets.map((ticket) => cx.repliedTo(ticket)),
      [1, undefined, undefined],
    );
    for (const ticket of [expired!, nobody]) cx.replyTo(ticket, Add.reply, NaN);
    const changed = `t1.${TICKET[3] === "A" ? "B" : "A"}${TICKET.slice(4)}`;
    for (const text of [TICKET.slice(0, -1), changed, `${TICKET}.${2n ** 64n}`])
      assert.throws(() => cx.replyTo(text as Ticket<number>, Add.reply, 1), Fatal);
    assert.ok(isTicket("t1.AQAAAAIAAAAAAAAAAwAAAAAAAAAEAAUHK2Y"));
    const row = { name: "Ada", password: "secret" };
    assert.throws(
      () => cx.replyTo(testTicket<{ name: string }>(), z.object({ name: z.string() }), row),
      ({ cause }) => /reply\.password would be lost/.test(String(cause)),
    );
    assert.throws(() => cx.ticket("1m", { services: ["A"] }), /cannot exist/);
    assert.throws(() => cx.ticket("1m", { services: [..."abcdefghi"] }), /the limit is 8/);
  });

  test("each schema library has a field for a ticket", () => {
    const data = z.object({ ticket: z.custom<Ticket<number>>(isTicket) });
    const schemas: Schema[] = [
      data,
      v.object({ ticket: v.custom<Ticket<number>>(isTicket) }),
      type({ ticket: type("string").narrow(isTicket<number>) }),
    ];
    for (const schema of schemas) {
      assert.deepEqual(decode(schema, { ticket: TICKET }, "data"), { ticket: TICKET });
      assert.throws(() => decode(schema, { ticket: "t1." }, "data"), /data\.ticket/);
    }
    const registered = jsonSchemaOf(event({ topic: "t", type: "t.v1", key: null, data }));
    assert.match(JSON.stringify(registered), /"ticket":{"type":"string"}/);
  });

  test("the inbox keeps a plain reply as it is, and tells it from tickets", () => {
    const ticket = "t1.AQAAAAIAAAAAAAAAAwAAAAAAAAAEAAUHK2Y";
    const later = { reply_later: { within_ms: 1, services: [] } };
    const replied = { reply: null, ticket_replies: [{ ticket, reply: 1 }] };
    for (const replies of [{}, { reply: null }, { reply: { $tidings: {} } }, later, replied])
      assert.deepEqual(fromColumn(toColumn(replies)), replies);
    assert.equal(toColumn({ reply: [1] }), "[1]");
    assert.deepEqual(fromColumn('{"$tidings":1}'), { reply: { $tidings: 1 } });
    const ticket_replies = Array(20).fill({ ticket, reply: "a".repeat(60_000) });
    assert.throws(() => checkReplies({ ticket_replies }), /replies exceed 1048576 bytes/);
  });

  test("a caller learns that its ticket has expired, or that the table is full", async (t) => {
    const node = await ScriptedNode.listen(t);
    // The pause would end after the timeout, so the client gives up at once.
    const full = {
      code: "T0000",
      retry: "same",
      detail: "too many open requests",
      retry_after_ms: 3_600_000,
    };
    node.intercept = ({ body }) =>
      body.key === "full" ? [429, full] : [200, { offset: 0, outcome: "expired" }];
    const client = new Client({ server: node.url });
    const ask = (key: string) => client.ask("counter", Add, { key, by: 1 }, { timeout: "1m" });
    await assert.rejects(ask("a"), { name: "AskError", outcome: "expired" });
    await assert.rejects(ask("full"), { status: 429, message: /too many open requests/ });
  });

  test("an ask keeps its place among the emits, and needs one handler for its types", async (t) => {
    const node = await ScriptedNode.listen(t);
    const Other = event({
      topic: "echo",
      type: "other.v1",
      key: null,
      data: z.int(),
      reply: z.int(),
    });
    const Unhandled = event({ ...Other, type: "unhandled.v1", key: null });
    node.grantApart(add("a", 0), add("b", 1), add("c", 2));
    node.start(
      service("counter", COUNT)
        .on(Add.withoutReply(), ({ by }, cx) => {
          cx.emit(Noted, "before");
          const ask = cx.askAll("nobody", Add, [], "1s").and("echo", Echo, "a").withContext(null);
          cx.emit(Noted, "after");
          cx.askAll("nobody", Add, [], 5);
          if (by === 1) ask.and("echo", Other, 1);
          if (by === 2) cx.ask("echo", Unhandled, 1, "1s");
        })
        .onAnswers([Add, Echo], () => {}, { retry: { attempts: 3 } })
        .onAnswers(Other, () => {}),
    );
    assert.deepEqual(await node.settled(), ["ack", "unstorable", "unstorable"]);
    const request = { topic: "echo", type: Echo.type, data: "a", service: "echo" };
    assert.deepEqual(node.outcomes[0].asks, [
      {
        type: Echo.type,
        timeout_ms: 1_000,
        n_emitted_before: 1,
        requests: [request],
        context: null,
        context_is_null: true,
      },
      { type: Add.type, timeout_ms: 5, n_emitted_before: 2, requests: [] },
    ]);
    assert.match(node.outcomes[1].error, /one handler of onAnswers must list both/);
    assert.match(node.outcomes[2].error, /unhandled.v1 have no handler/);
    const { handlers } = node.requests.find(({ body }) => body.plan)!.body.plan;
    assert.deepEqual(
      handlers.slice(1).map(({ topic, type, retry }: any) => [topic, type, retry?.attempts]),
      [
        [undefined, "tidings.answers.add.v1", 3],
        [undefined, "tidings.answers.echo.v1", 3],
        [undefined, "tidings.answers.other.v1", undefined],
      ],
    );
  });

  test("the first page of answers costs no request, and each outcome is a value", async (t) => {
    const node = await ScriptedNode.listen(t);
    const items = [
      item(0, "replied", { reply: 5 }),
      item(1, "replied", { reply: "five" }),
      item(2, "dead_letter", { error: "down" }),
      item(3, "timeout"),
      item(4, "of_a_newer_node"),
    ];
    const erased = [items[0], { index: 1, outcome: "erased" }];
    node.grantApart(
      ended("a", { requests: 5 }, { context: "c", items, next: null }),
      ended("b", { requests: 2 }, { items: erased, next: null }),
      ended("c", { requests: 0 }, { items: [], next: null }),
    );
    const seen: Record<string, unknown> = {};
    node.start(
      service("counter", COUNT)
        .on(Noted, () => {})
        .onAnswers(Add, async (answers, cx) => {
          await assert.rejects(answers.context(z.int()), Fatal);
          seen[cx.key] = [
            await answers.haveAllReplied(),
            await answers.context(z.string().optional()),
            ...(await answers.of(Add)).map((it) => [
              it.request.by,
              it.outcome,
              it.reply ?? it.error?.slice(0, 5),
            ]),
          ];
        }),
    );
    assert.deepEqual(await node.settled(), ["ack", "ack", "ack"]);
    assert.deepEqual(seen, {
      a: [
        false,
        "c",
        [0, "replied", 5],
        [1, "undecodable", "reply"],
        [2, "dead_letter", "down"],
        [3, "timeout", undefined],
        [4, "unavailable", undefined],
      ],
      b: [false, undefined, [0, "replied", 5]],
      c: [true, undefined],
    });
    assert.ok(!node.requests.some(({ path }) => path.includes("/asks/")));
  });

  test("further pages are read, and a failed read counts although it is caught", async (t) => {
    const node = await ScriptedNode.listen(t);
    const page = (index: number, next: number | null) => ({
      items: [item(index, "no_reply")],
      next,
    });
    const late = "/v1/services/counter/asks/7/answers?from=$&late_from=3&late_to=5";
    node.intercept = ({ path }) => {
      if (path === late.replace("$", "0")) return [200, page(8, 4)];
      if (path === late.replace("$", "4")) return [200, page(9, null)];
      if (path.includes("/asks/8/")) return problem(403, "forbidden");
      return path.includes("/asks/") && [404, { code: "T0318", retry: "never", detail: "gone" }];
    };
    node.grantApart(
      ended("late", { requests: 10, late: { start: 3, end: 5 } }),
      ended("refused", { ask: 8, requests: 2 }, page(0, 1)),
      ended("gone", { ask: 9, requests: 1 }),
      ended(
        "newer",
        { requests: 1 },
        { items: [item(0, "timeout", { type: "new.v1" })], next: null },
      ),
    );
    const seen: unknown[] = [];
    node.start(
      service("counter", COUNT)
        .on(Noted, () => {})
        .onAnswers(Add, async (answers) => {
          if (!answers.isLate) return answers.all().catch(() => {});
          for await (const one of answers.pages()) seen.push(one.map(({ index }) => index));
          seen.push(answers.size, (await answers.all()).length);
        }),
    );
    assert.deepEqual(await node.settled(), ["ack", "unavailable", "unstorable", "retry"]);
    assert.deepEqual(seen, [[8], [9], 2, 2]);
  });

  test("a test context records asks and tickets, and test answers are decoded", async () => {
    const cx = testCx();
    const ticket = cx.ticket<number>("1m", { services: ["b"] });
    cx.ask("a", Add, { key: "k", by: 1 }, "1s").and("b", Echo, "x").withContext(ticket);
    assert.deepEqual(cx.tickets, [{ ticket, withinMs: 60_000, services: ["b"] }]);
    assert.deepEqual(
      [cx.asked(Echo), cx.asks[0]?.context, cx.asks[0]?.requests[0]?.key],
      [["x"], ticket, "k"],
    );
    const answers = testAnswers(
      [Add, Echo],
      [
        { type: Add, request: { key: "k", by: 1 }, outcome: "timeout" },
        { type: Echo, request: "x", reply: "y" },
      ],
      { context: ticket },
    );
    assert.deepEqual(
      (await answers.of(Echo)).map(({ index, reply }) => [index, reply]),
      [[1, "y"]],
    );
    assert.deepEqual(
      [await answers.haveAllReplied(), await answers.context(z.string())],
      [false, ticket],
    );
  });
});
