// Services on the real binary. The tests share one node, and each has its own topics and services.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { trace } from "@opentelemetry/api";
import {
  InMemorySpanExporter,
  NodeTracerProvider,
  SimpleSpanProcessor,
} from "@opentelemetry/sdk-trace-node";
import { type } from "arktype";
import { Client, Fatal, RetryIn, Skip, event, service } from "tidings";
import { testNode } from "tidings/testing";
import * as v from "valibot";
import { z } from "zod";
import { Add, COUNT, Noted, recordingLogger, until } from "./support.mts";

const logger = recordingLogger();
const node = await testNode({ logger });
after(() => node.stop());

const adds = (key: string, ...amounts: number[]) => amounts.map((by) => ({ key, by }));

test("only a handler that succeeds changes the state, also within a run", async () => {
  const Own = Add.in("lists");
  const lists = service("lists", { state: z.array(z.number()), initial: () => [] }).on(
    Own.withoutReply(),
    ({ by }, cx) => {
      cx.state.push(by === 60 ? NaN : by);
      if (by === 20) cx.deleteState();
      if (by === 30) throw new Skip("skipped");
      if (by === 40) throw new Fatal("fatal");
      if (by === 50 && cx.attempt === 1) throw new RetryIn("1m");
    },
    { onMaxAttempts: "dead_letter" },
  );
  const all = [...Array(100).keys()];
  const published = await node.publishAll(Own, adds("a +/", ...all));
  assert.deepEqual(
    published.map(({ offset }) => offset),
    all,
  );
  await node.start(lists);
  assert.equal((await node.state(lists, "a +/"))?.at(-1), 49);
  await node.advance("2m");
  assert.deepEqual(
    await node.state(lists, "a +/", { after: published[99]! }),
    all.filter((by) => by > 20 && ![30, 40, 60].includes(by)),
  );
  assert.match((await node.deadLetters(lists))[1]!.message, /state\.\d+: JSON has no NaN/);
  assert.equal(await node.state(lists, "b"), undefined);
  await assert.rejects(node.state("misspelled", "b"), { status: 404 });
});

test("an ask gets its own reply, or learns why there is none", async () => {
  await node.start(
    service("counter", COUNT).on(Add, async ({ by }, cx) => {
      if (by < 0) throw new Fatal("negative");
      if (by === 7 && cx.attempt === 1) throw new RetryIn("1h");
      return (cx.state += by);
    }),
  );
  const ask = (by: number, id: string, timeout?: number) =>
    node.ask("counter", Add, { key: "a", by }, { id, timeout });
  assert.deepEqual([await ask(1, "x"), await ask(1, "y"), await ask(1, "x")], [1, 2, 1]);
  await assert.rejects(ask(-1, "dead"), { outcome: "dead_letter", message: /negative/ });
  await assert.rejects(ask(7, "slow", 500), { outcome: "pending", eventId: "slow" });
});

test("timers, delays and the expiry follow the clock of the node", async () => {
  const [Own, Note] = [Add.in("timed").withoutReply(), Noted.in("timed-notes")];
  const timed = service("timed", COUNT)
    .on(Own, (_, cx) => {
      cx.state = cx.now().getTime();
      cx.setTimer("first", "1h");
      cx.setTimer("cancelled", "2h");
      cx.setTimer("other", "3h");
      cx.expireIn("5h");
    })
    .onTimer("first", (cx) => cx.cancelTimer("cancelled"))
    .onTimer("*", (cx, { name }) =>
      cx.emit(Note, `${name} ${Math.round((+cx.now() - cx.state) / 3.6e6)}`, { delay: "1h" }),
    );
  await node.start(timed);
  await node.schedule(Own, { key: "a", by: 1 }, { delay: "1h" });
  await node.advance("4.5h");
  assert.deepEqual(await node.published(Note), []);
  await node.advance("2h");
  assert.deepEqual(
    [await node.published(Note), await node.state(timed, "a")],
    [["other 3"], undefined],
  );
});

test("a null state, a null reply and a cancelled expiry reach the node", async () => {
  const data = z.object({ key: z.string(), to: z.number().nullable() });
  const Put = event({ topic: "nulls", type: "put.v1", key: "key", data, reply: z.null() });
  const nulls = service("nulls", { state: z.number().nullable(), initial: () => 0 }).on(
    Put,
    ({ to }, cx) => {
      cx.state = to;
      if (to === null) cx.cancelExpiry();
      else cx.expireIn("1m");
      return null;
    },
  );
  await node.start(nulls);
  for (const to of [1, null]) assert.equal(await node.ask("nulls", Put, { key: "a", to }), null);
  await node.advance("2m");
  assert.equal(await node.state(nulls, "a"), null);
});

test("a new version upgrades the state, to a date and a large integer", async () => {
  const Own = Add.in("versions");
  const old = await node.start(
    service("versions", COUNT).on(Own, ({ by }, cx) => (cx.state += by)),
  );
  await node.ask("versions", Own, { key: "a", by: 5 });
  await old.stop();
  const next = service("versions", {
    state: z.object({ sum: z.coerce.bigint(), at: z.coerce.date() }),
    initial: () => ({ sum: 0n, at: new Date(0) }),
    version: 2,
    upgrade: (version, json) => ({ sum: z.coerce.bigint().parse(json), at: new Date(version) }),
  }).on(Own.withoutReply(), (_, cx) => {
    cx.state.sum += 2n ** 60n;
  });
  await node.start(next);
  await node.publishAll(Own, adds("a", 1, 1));
  assert.deepEqual(await node.state(next, "a"), { sum: 2n ** 61n + 5n, at: new Date(1) });
});

test("bytes are published as they are, and a schema reads JSON of any content type", async () => {
  const Own = Add.in("bytes").withoutReply();
  const seen: unknown[] = [];
  await node.start(
    service("bytes")
      .on(Own, ({ by }, cx) => void seen.push(by, cx.payload.toString()))
      .onAny("bytes", (data) => seen.push(data)),
  );
  const [json, headers] = ['{"key": "a", "by": 1.0}', { "content-type": "text/plain" }];
  for (const event of [
    { type: "raw.v1", data: new Uint8Array([9, 0, 255]).subarray(1) },
    { type: "raw.v1", data: new TextEncoder().encode("81").buffer, headers },
    { type: Own.type, data: Buffer.from(json), headers },
    { type: Own.type, data: Buffer.from(json) },
  ]) {
    await node.publishRaw("bytes", { ...event, key: "a" });
  }
  await node.settle();
  assert.deepEqual(seen, [Buffer.from([0, 255]), Buffer.from("81"), 1, json, 1, json]);
});

test("a new version without upgrade adds fields and loses none", async () => {
  const Own = Add.in("renames");
  const zero = z.int().default(0);
  const lines = (version: number, line: z.ZodType) =>
    service("renames", { state: z.array(line), initial: () => [], version });
  await node.start(
    lines(1, z.object({ euros: zero })).on(Own, ({ by }, cx) => cx.state.push({ euros: by })),
  );
  await node.ask("renames", Own, { key: "a", by: 2 });
  const extended = lines(2, z.object({ euros: zero, cents: zero }));
  assert.deepEqual(await node.state(extended, "a"), [{ euros: 2, cents: 0 }]);
  const renamed = lines(2, z.object({ cents: zero }));
  await assert.rejects(node.state(renamed, "a"), /state\.0\.euros would be lost/);
});

test("a wrong field is refused by a registered schema, or else named in a dead letter", async () => {
  const Ark = event({
    topic: "ark",
    type: "a.v1",
    key: null,
    data: type({ n: "number", "at?": "string.date.iso.parse" }),
  });
  const Vali = event({ topic: "vali", type: "v.v1", key: null, data: v.object({ n: v.number() }) });
  await node.start(
    service("strict")
      .on(Ark, () => {})
      .on(Vali, () => {}),
  );
  await assert.rejects(node.publishRaw("ark", { type: "a.v1", data: { n: "x" } }), {
    code: "T0129",
  });
  await node.publishRaw("vali", { type: "v.v1", data: { n: 2n ** 53n + 1n } });
  const [dead] = await node.deadLetters("strict");
  assert.match(`${dead?.reason} ${dead?.message}`, /^undecodable .*data\.n: .*9007199254740993/);
});

test("a hook sees each attempt, and a reaction follows the last one", async () => {
  const [Own, Note, attempts] = [Add.in("failing"), Noted.in("failing-notes"), [] as number[]];
  const failing = service("failing", { ...COUNT, retry: { attempts: 3 } })
    .around((cx, next) => next().finally(() => attempts.push(cx.attempt)))
    .on(Own, () => assert.fail("down"), {
      onMaxAttempts: "dead_letter",
      onDeadLetter: (_, { reason, error }, cx) => cx.emit(Note, `${reason}: ${error}`),
    });
  await node.start(failing);
  await node.publish(Own, { key: "a", by: 1 });
  await node.advance("1m");
  assert.deepEqual(
    [attempts, await node.published(Note)],
    [[1, 2, 3], ["attempts_exhausted: down"]],
  );
});

test("an outage lets no later event pass a failing one", async () => {
  const Own = Add.in("outage").withoutReply();
  let isDown = true;
  const lists = service("outage", { state: z.array(z.number()), initial: () => [] }).on(
    Own,
    ({ by }, cx) => {
      if (by === 2 && isDown) throw new Error("the bank is down");
      cx.state.push(by);
    },
  );
  await node.start(lists);
  await node.publishAll(Own, adds("a", 1, 2, 3));
  await node.advance("6m");
  assert.deepEqual(await node.state(lists, "a"), [1]);
  isDown = false;
  await node.advance("1m");
  assert.deepEqual(await node.state(lists, "a"), [1, 2, 3]);
});

test("an emit that is too large fails its attempt", async () => {
  const Own = Add.in("large").withoutReply();
  await node.start(
    service("large", { retry: { attempts: 1 } }).on(Own, ({ by }, cx) =>
      cx.emit(Noted, "x".repeat(by)),
    ),
  );
  await node.publishAll(Own, adds("a", 20_000_000, 3_000_000, 1_100_000, 1));
  await node.settle();
  assert.deepEqual(await node.published(Noted), ["x"]);
  assert.match((await node.deadLetters("large"))[0]!.message, /bytes|MiB/);
});

test("patterns include later topics", async () => {
  const seen: string[] = [];
  await node.start(
    service("audit")
      .on(Noted.in("shop.*"), (note) => seen.push(note))
      .onAny("shop.*", (_, cx) => seen.push(cx.topic)),
  );
  await node.publishRaw("shop.eu", { type: "other.v1", data: null });
  await node.publish(Noted.in("shop.us"), "typed");
  await node.settle();
  assert.deepEqual(seen.sort(), ["shop.eu", "typed"]);
});

test("each process of a broadcast service has all events when it is ready", async () => {
  const Own = Add.in("prices");
  await node.publishAll(Own, adds("a", 1, 2, 3));
  for (const seen of [[], []] as number[][]) {
    const cache = service("cache", { broadcast: true, batch: { size: 2 } });
    await node.start(
      cache.onBatch(Own.withoutReply(), (items) => seen.push(...items.map(({ data }) => data.by))),
    );
    assert.deepEqual(seen, [1, 2, 3]);
  }
});

test("a caller waits until its event is handled", async () => {
  for (const broadcast of [false, true]) {
    const Own = Add.in(`awaited-${broadcast}`).withoutReply();
    const gate = Promise.withResolvers<void>();
    const seen: number[] = [];
    const cache = service(`awaited-${broadcast}`, { broadcast }).on(Own, async ({ by }) => {
      await gate.promise;
      seen.push(by);
    });
    const instance = await node.start(cache);
    const published = await node.publish(Own, { key: "a", by: 1 });
    await assert.rejects(instance.waitFor(cache, published, { timeout: 100 }), {
      name: "RequestError",
    });
    gate.resolve();
    await instance.waitFor(cache, published);
    assert.deepEqual(seen, [1]);
    await assert.rejects(node.waitFor("nobody", published), { status: 404 });
  }
});

test("limits hold for the service and for each tenant", async () => {
  const [Own, running, gate] = [
    Add.in("limited").withoutReply(),
    [] as string[],
    Promise.withResolvers<void>(),
  ];
  const limits = {
    limit: { concurrency: 2, perSecond: 1_000 },
    limitPerKeyPrefix: { separator: ":", concurrency: 1 },
  };
  await node.start(
    service("limited", limits).on(Own, ({ key }) => {
      running.push(key[0]!);
      return gate.promise;
    }),
  );
  for (const key of ["a:1", "a:2", "b:1", "c:1", "d:1"]) await node.publish(Own, { key, by: 1 });
  await until(() => running.length >= 2);
  gate.resolve();
  assert.deepEqual([running.length, new Set(running).size], [2, 2]);
});

test("a trace continues through a publish and an emit", async () => {
  const [Own, Note, spans] = [
    Add.in("traced").withoutReply(),
    Noted.in("traced"),
    new InMemorySpanExporter(),
  ];
  await node.start(
    service("traced")
      .on(Own, (_, cx) => cx.emit(Note, "a"))
      .on(Note, () => {}),
  );
  await node.advance("1s");
  new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(spans)] }).register();
  const root = await trace.getTracer("test").startActiveSpan("request", async (span) => {
    await node.publish(Own, { key: "a", by: 1 });
    return span;
  });
  await node.settle();
  const [first, second] = spans.getFinishedSpans();
  assert.equal(first?.parentSpanContext?.spanId, root.spanContext().spanId);
  assert.equal(second?.parentSpanContext?.spanId, first.spanContext().spanId);
});

test("a repeated event repeats its external effects, but not its state", async (t) => {
  let nCalls = 0;
  const counter = service("counter", COUNT).on(Add, ({ by }, cx) => {
    nCalls += 1;
    return (cx.state += by);
  });
  const repeating = await testNode(counter, { repeatEveryEvent: true });
  t.after(() => repeating.stop());
  assert.deepEqual([await repeating.ask(counter, Add, { key: "a", by: 5 }), nCalls], [5, 2]);
});

test("a refused schema does not leave its previous version in force", async () => {
  const names = { topic: "changing", type: "c.v1", key: null };
  const client = new Client({ server: node.url, token: "test", logger: recordingLogger() });
  await client.publish(event({ ...names, data: z.int() }), 1);
  await client.publish(event({ ...names, data: z.string(), jsonSchema: { type: 7 } }), "a");
});

test("published does not wait for a running handler", async () => {
  const Held = event({ topic: "held", type: "held.v1", key: null, data: z.string() });
  const { promise, resolve } = Promise.withResolvers<void>();
  const holder = await node.start(service("holder").on(Held, () => promise));
  await node.publish(Held, "a");
  assert.deepEqual(await node.published(Held).finally(resolve), ["a"]);
  await holder.stop();
});

test("a missing binary and a refused plan say what is wrong", async () => {
  await assert.rejects(testNode({ binary: "/no/tidings" }), /TIDINGS_BIN/);
  await assert.rejects(node.start(service("No Name").on(Add, () => 0)), { status: 400 });
  assert.doesNotMatch(logger.text, /not registered|ended early/);
});
