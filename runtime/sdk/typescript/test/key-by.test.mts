// With `keyBy`, each event counts once under the key that its handler has chosen.

import assert from "node:assert/strict";
import { test } from "node:test";
import { type Key, event, service } from "tidings";
import { testNode } from "tidings/testing";
import { z } from "zod";
import { ScriptedNode, add } from "./scripted-node.mts";
import { Add, COUNT, Noted, recordingLogger } from "./support.mts";

const Observed = Add.withoutReply();

async function statesOf(states: AsyncIterable<[string, unknown]>) {
  const all: Record<string, unknown> = {};
  for await (const [key, state] of states) all[key] = state;
  return all;
}

test("events count once under their new keys, also without keys of their own", async (t) => {
  const hooked: string[] = [];
  const totals = service("totals", COUNT)
    .around((cx, next) => (hooked.push(cx.key), next()))
    .on(Observed, ({ by }, cx) => (cx.state += by), { keyBy: ({ by }) => ["parity", by % 2] })
    .on(Noted, (_, cx) => (cx.state += 1), { keyBy: (note) => note[0] });
  const node = await testNode(totals, { repeatEveryEvent: true });
  t.after(() => node.stop());
  const additions = [1, 2, 3, 4, 5].map((by) => ({ key: by < 3 ? "a" : "b", by }));
  await node.publishAll(Add, additions);
  await node.publishAll(Noted, ["ant", "", "bee", "ape"]);
  const expected = { a: 2, b: 1, "parity/0": 6, "parity/1": 9 };
  assert.deepEqual(await statesOf(node.states(totals)), expected);
  assert.equal(hooked.length, 2 * 8);
  assert.deepEqual(await node.deadLetters(), []);
});

test("the copy has the original's headers and stored time, and the handler's options", async (t) => {
  const node = await testNode({ logger: recordingLogger() });
  t.after(() => node.stop());
  const before = await node.advance(0);
  await node.publish(Noted, "a", { headers: { tenant: "acme" } });
  await node.advance("1h");
  const calls: unknown[] = [];
  const failing = service("failing", COUNT).on(
    Noted,
    async (_, cx) => {
      const isOriginalTime = Math.abs(+(await cx.storedAt()) - +before) < 60_000;
      calls.push([cx.key, cx.eventType, cx.header("tenant"), isOriginalTime]);
      throw new Error("no");
    },
    {
      keyBy: (note) => note,
      retry: { attempts: 2 },
      onMaxAttempts: "dead_letter",
      onDeadLetter: (note) => calls.push(note),
    },
  );
  await node.start(failing);
  await node.advance("1m");
  const call = ["a", "tidings.keyed.noted.v1", "acme", true];
  assert.deepEqual(calls, [call, call, "a"]);
});

test("the original only names the new key, whatever its own key and state are", async (t) => {
  const node = await ScriptedNode.listen(t);
  const keyBy = ({ by }: { by: number }) => by || undefined;
  const add2 = (fields: object) => add("a", 2, { unchecked_key: "subject", ...fields });
  node.start(
    service("totals", COUNT).on(Observed, ({ by }, cx) => (cx.state += by), {
      keyBy,
      priority: "low",
    }),
  );
  node.grantApart(
    add2({ key: "bridged", state: { version: 9, value: "unreadable" } }),
    add("b", 0),
    add2({ topic: "tidings.keyed.totals", type: "tidings.keyed.add.v1", key: "2" }),
  );
  assert.deepEqual(await node.settled(), ["ack", "ack", "ack"]);
  assert.deepEqual(
    node.outcomes.map(({ copy_to_key, state }) => [copy_to_key, state]),
    [
      ["2", undefined],
      [undefined, undefined],
      [undefined, 2],
    ],
  );
  assert.deepEqual(node.subscriptions[0]!.body.plan.handlers, [
    { topic: "counts", type: "add.v1", priority: "low" },
    { type: "tidings.keyed.add.v1", priority: "low" },
  ]);
});

test("an event with an impossible key becomes a dead letter that says why", async (t) => {
  const failures: [unknown, RegExp][] = [
    ["", /keyBy returned an empty key/],
    [0.5, /keyBy must return a string or an integer/],
    [Promise.resolve("a"), /keyBy must return a string or an integer/],
    ["\ud83d", /unpaired surrogate/],
    ["x".repeat(1_025), /1,?024/],
  ];
  const keyBy = (index: string) => failures[Number(index)]![0] as Key;
  const totals = service("totals", { ...COUNT, onMaxAttempts: "dead_letter" });
  totals.on(Noted, () => assert.fail(), { keyBy });
  const node = await testNode(totals, { logger: recordingLogger() });
  t.after(() => node.stop());
  await node.publishAll(Noted, Object.keys(failures));
  const letters = await node.deadLetters();
  assert.equal(letters.length, failures.length);
  for (const { event, message } of letters) assert.match(message, failures[Number(event.data)]![1]);
});

test("only one ordinary handler of a type in a stateful service takes it", () => {
  const keyBy = () => "a";
  const options = { keyBy } as never;
  const ignore = (() => {}) as never;
  const Start = event({ topic: "t", type: "t.v1", key: "id", data: z.object({ id: z.string() }) });
  const stateful = () => service("a", COUNT);
  const plans: [() => unknown, RegExp][] = [
    [() => service("a").on(Noted, ignore, options), /only a stateful service/],
    [() => stateful().on(Add, ignore, options), /declares a reply/],
    [
      () => stateful().on(Noted, ignore, { keyBy }).on(Noted.in("other"), ignore, { keyBy }),
      /two handlers with keyBy/,
    ],
    [() => service("a").onBatch(Noted, ignore, options), /only `on` takes keyBy/],
    [() => stateful().onAny("*", ignore, options), /only `on` takes keyBy/],
    [() => stateful().onTimer("a", ignore, options), /only `on` takes keyBy/],
    [() => stateful().onAnswers(Add, ignore, options), /only `on` takes keyBy/],
    [() => stateful().cron("a", "* * * * *", options, ignore), /only `on` takes keyBy/],
    [() => stateful().workflow(Start, options, ignore).plan.seal(), /only `on` takes keyBy/],
  ];
  for (const [plan, message] of plans) assert.throws(plan, { name: "PlanError", message });
});
