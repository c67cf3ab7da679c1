// A key's history commits with its state, and clients read its changes and past states.

import assert from "node:assert/strict";
import { after, suite, test } from "node:test";
import { Client, Skip, type StateCx, event, history, map, service } from "tidings";
import { testCx, testNode } from "tidings/testing";
import { z } from "zod";
import { ScriptedNode, add, problem } from "./scripted-node.mts";
import { Add, COUNT, recordingLogger, until } from "./support.mts";

const Added = history({ change: z.int() });
const Texts = history({ change: z.string() });
const Totals = map("totals", { value: z.int() });
const Run = event({
  topic: "runs",
  type: "run.v1",
  key: "key",
  data: z.object({ key: z.string(), index: z.int() }),
});

type Script = (cx: StateCx<number>) => unknown;
const scripts: Script[] = [];
const counter = service("counter", { ...COUNT, onMaxAttempts: "dead_letter" }).on(
  Run,
  ({ index }, cx) => scripts[index]!(cx),
);
const node = await testNode(counter, { logger: recordingLogger() });
after(() => node.stop());

/** Publishes the calls together, so that one run gets them. */
async function call(key: string, ...calls: Script[]): Promise<void> {
  const events = calls.map((script) => ({ key, index: scripts.push(script) - 1 }));
  await node.publishAll(Run, events);
  await node.settle();
}

function adding(by: number, type = Added): Script {
  return (cx) => {
    cx.state += by;
    cx.append(type, by);
  };
}

async function changesOf(key: string, type = Added) {
  const changes = await node.history(counter, key, type).range();
  return changes.map(({ number, value }) => [number, value]);
}

async function failureOf(key: string): Promise<string | undefined> {
  return (await node.deadLetters()).find(({ event }) => event.key === key)?.message;
}

suite("a history", () => {
  test("has the changes of successful calls, each with the state of its call", async () => {
    const key = "a/é &?";
    const skipped: Script = (cx) => {
      cx.append(Added, 99);
      throw new Skip("never mind");
    };
    await call(key, adding(5), skipped, (cx) => [adding(1)(cx), adding(2)(cx)]);
    const added = node.history(counter, key, Added);
    assert.deepEqual(await changesOf(key), [
      [1, 5],
      [2, 1],
      [3, 2],
    ]);
    assert.deepEqual(await Promise.all([1, 2, 3].map((n) => added.stateAt(n))), [5, 8, 8]);
    await assert.rejects(added.stateAt(4), { name: "RequestError", status: 404 });
    const [first] = await added.range({ limit: 1 });
    assert.ok(Math.abs(first!.time.getTime() - Date.now()) < 600_000);
    assert.deepEqual(await changesOf("nobody"), []);
  });

  test("is read across pages, in both directions", async () => {
    const numbers = Array.from({ length: 2_300 }, (_, index) => index + 1);
    await call("long", (cx) => numbers.forEach((n) => cx.append(Added, n)));
    const added = node.history(counter, "long", Added);
    const read = async (range: object) => (await added.range(range)).map(({ value }) => value);
    assert.deepEqual(await read({}), numbers);
    assert.deepEqual(await read({ after: 10, limit: 1_500 }), numbers.slice(10, 1_510));
    assert.deepEqual(
      await read({ after: 5, before: 2_200, reverse: true }),
      numbers.slice(5, 2_199).reverse(),
    );
    assert.deepEqual(await read({ limit: 0 }), []);
    assert.deepEqual(await read({ after: 9, before: 3 }), []);
    await assert.rejects(read({ limit: -1 }), RangeError);
    assert.equal(await added.stateAt(1), undefined);

    const large = (cx: StateCx<number>) => cx.append(Texts, "x".repeat(100_000));
    await call("large", large, large, large, large, large);
    assert.equal((await node.history(counter, "large", Texts).range()).length, 5);
  });

  test("keeps its numbers when it is trimmed, and starts over when it is deleted", async () => {
    const Newest = history({ change: z.int(), keep: 2 });
    await call("trimmed", ...[1, 2, 3, 4].map((by) => adding(by, Newest)));
    assert.deepEqual(await changesOf("trimmed"), [
      [3, 3],
      [4, 4],
    ]);
    assert.equal(await node.history(counter, "trimmed", Newest).stateAt(3), 6);
    await call("trimmed", (cx) => [cx.append(Added, 5), cx.deleteState(), cx.append(Added, 6)]);
    assert.deepEqual(await changesOf("trimmed"), [[1, 6]]);
  });

  test("lets later calls of the run read their maps, whenever the appends commit", async () => {
    await call("mapped", (cx) => cx.map(Totals).set("a", 7));
    const read: unknown[] = [];
    const reading: Script = async (cx) => {
      cx.append(Added, 1);
      read.push(await cx.map(Totals).get("a"));
    };
    await call("mapped", ...Array<Script>(60).fill(reading));
    assert.deepEqual(read, Array(60).fill(7));
    assert.equal((await changesOf("mapped")).length, 60);
  });

  test("counts each appending call in the map reads of its run", async (t) => {
    const scripted = await ScriptedNode.listen(t);
    const counts: number[] = [];
    scripted.intercept = ({ path, body }) =>
      path.endsWith("/state/entries") &&
      (counts.push(body.changes), [200, { entries: [], more: false, count: 1 }]);
    scripted.start(
      service("counter", COUNT).on(Add.withoutReply(), ({ by }, cx) =>
        by ? cx.append(Added, by) : cx.map(Totals).get("a"),
      ),
    );
    const state = { version: 1, revision: "r", maps: { totals: 1 } };
    // A run that takes too long gives its other events back.
    await until(async () => {
      scripted.grant(add("a", 1, { state }), add("a", 2), add("a", 0));
      await scripted.settled();
      return counts.length > 0;
    });
    assert.deepEqual(counts, [2]);
  });

  test("upgrades older changes, and rejects newer ones", async () => {
    const Cents = history({ change: z.int(), version: 2, upgrade: (_, n) => Number(n) * 100 });
    await call("versions", adding(1), adding(250, Cents));
    assert.deepEqual(await changesOf("versions", Cents), [
      [1, 100],
      [2, 250],
    ]);
    await assert.rejects(changesOf("versions"), /the change has version 2/);
  });

  test("rejects what it cannot store", async () => {
    const Newer = history({ change: z.int(), version: 2 });
    const failures: [Script, RegExp][] = [
      [(cx) => cx.append(Added, 0.5), /cannot append a change to the history: change: /],
      [(cx) => cx.append(Texts, "x".repeat(128 << 10)), /131074 bytes; the limit is 131072/],
      [(cx) => [cx.append(Added, 1), cx.append(Newer, 1)], /two versions/],
      [(cx) => cx.step("a", () => cx.append(Added, 1)), /append to the history/],
    ];
    for (const [index, [script, message]] of failures.entries()) {
      await call(`wrong-${index}`, script);
      assert.match(String(await failureOf(`wrong-${index}`)), message);
      assert.deepEqual(await changesOf(`wrong-${index}`), []);
    }
    for (const keep of [0, 1.5]) assert.throws(() => history({ change: z.int(), keep }), /keep/);
    assert.throws(() => history({} as never), /needs a Standard Schema/);
  });

  test("is recorded by a test context", () => {
    const Dates = history({ change: z.coerce.date() });
    const cx = testCx({ state: 0 });
    cx.append(Dates, new Date(1));
    cx.deleteState();
    cx.append(Dates, new Date(2));
    assert.deepEqual(cx.appended(Dates), [new Date(2)]);
  });
});

suite("the stored time", () => {
  test("does not move while an event waits", async (t) => {
    const node = await testNode();
    t.after(() => node.stop());
    const before = await node.advance(0);
    await node.publish(Add, { key: "a", by: 1 });
    const later = await node.advance("1h");
    const times: Date[] = [];
    await node.start(
      service("clock").on(Add.withoutReply(), async (_, cx) => times.push(await cx.storedAt())),
    );
    await node.settle();
    assert.ok(Math.abs(+times[0]! - +before) < 60_000, `${times[0]} is not ${before}`);
    assert.ok(+later - +times[0]! >= 3_599_000);
  });

  test("needs no request if it has come with the event", async (t) => {
    const scripted = await ScriptedNode.listen(t);
    const times: number[] = [];
    scripted.start(
      service("counter").on(Add.withoutReply(), async (_, cx) =>
        times.push(+(await cx.storedAt())),
      ),
    );
    scripted.grant({ ...add("a", 1), stored_ms: 9 });
    assert.deepEqual(await scripted.settled(), ["ack"]);
    assert.deepEqual(times, [9]);
  });

  test("is read once, and a failed read uses no attempt even if it is caught", async (t) => {
    const scripted = await ScriptedNode.listen(t);
    const paths: string[] = [];
    scripted.intercept = ({ path }) => {
      if (!path.includes("/stored-time")) return false;
      paths.push(path);
      if (path.endsWith("@2"))
        return [404, { code: "T0301", retry: "after_refresh", detail: "gone" }];
      return path.endsWith("@0") ? [200, { stored_ms: 7 }] : problem(503, "no leader");
    };
    scripted.start(
      service("counter", { timeout: "2s" }).on(Add.withoutReply(), (_, cx) =>
        Promise.allSettled([cx.storedAt(), cx.storedAt()]),
      ),
    );
    scripted.grant(add("a", 1));
    assert.deepEqual(await scripted.settled(), ["ack"]);
    assert.deepEqual(paths, ["/v1/services/counter/stored-time?event=counts@0"]);
    scripted.grant(add("b", 1));
    assert.deepEqual(await scripted.settled(), ["ack", "unavailable"]);
    scripted.grant(add("c", 1));
    assert.deepEqual(await scripted.settled(), ["ack", "unavailable", "unstorable"]);
  });

  test("is a test context's `now`, unless it is set", async () => {
    const [now, storedAt] = [new Date(2), new Date(1)];
    assert.deepEqual(await testCx({ now }).storedAt(), now);
    assert.deepEqual(await testCx({ now, storedAt }).storedAt(), storedAt);
  });
});

suite("a reader that is too old", () => {
  const newer = service("newer", { ...COUNT, version: 2 }).on(Add, ({ by }, cx) => {
    cx.append(Added, by);
    return (cx.state += by);
  });
  const older = service("newer", COUNT);

  test("appears in the status", async (t) => {
    const node = await testNode(newer);
    t.after(() => node.stop());
    await node.ask(newer, Add, { key: "a", by: 1 });
    const reads = [
      () => node.state(older, "a"),
      () => node.states(older).next(),
      () => node.map(older, "a", Totals).snapshot(),
      () => node.history(older, "a", Added).stateAt(1),
      () => node.watch(older, "a").next(),
    ];
    for (const read of reads) await assert.rejects(read, /only supports versions up to 1/);
    await until(async () => {
      const { problems } = JSON.parse(await (await fetch(`${node.url}/v1/status`)).text());
      return /newer.*version/.test(JSON.stringify(problems));
    }, 200);
  });

  test("reports each service once, and ignores a failed report", async (t) => {
    const scripted = await ScriptedNode.listen(t);
    const reports: unknown[] = [];
    scripted.intercept = ({ path, body }) => {
      if (!path.endsWith("/old-readers")) return [200, { version: 3, state: 1 }];
      reports.push([path.split("/")[3], body]);
      return problem(503, "no leader");
    };
    const client = new Client({ server: scripted.url });
    for (const name of ["a", "a", "a", "b"])
      await assert.rejects(client.state(service(name, COUNT), "key"), { name: "DataError" });
    assert.equal(await client.state("c", "key"), 1);
    const body = { version: 3, supported: 1 };
    assert.deepEqual(reports, [
      ["a", body],
      ["b", body],
    ]);
  });
});
