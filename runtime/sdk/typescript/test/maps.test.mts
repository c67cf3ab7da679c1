// Maps and queries: reads see the writes of their call and their run, whatever the store has committed of them.

import assert from "node:assert/strict";
import { type TestContext, suite, test } from "node:test";
import { Client, type Range, Skip, type StateCx, map, service } from "tidings";
import { testCx } from "tidings/testing";
import { z } from "zod";
import { Call } from "../dist/call.js";
import { Row } from "../dist/row.js";
import { ScriptedNode, add, problem } from "./scripted-node.mts";
import { Add, COUNT, until } from "./support.mts";

const Open = map("open", { value: z.int() });
const byBytes = (left: string, right: string) =>
  Buffer.compare(Buffer.from(left), Buffer.from(right));

/** A page of a store whose pages end after two entries. */
function pageOf(stored: Map<string, unknown>, query: any, version = 1) {
  const { names, from = "", to, reverse, limit = 2 } = query;
  const isWithin = (name: string) =>
    byBytes(name, from) >= 0 && (to === undefined || byBytes(name, to) < 0);
  const all: string[] =
    names?.filter((name: string) => stored.has(name)) ??
    [...stored.keys()].filter(isWithin).sort(byBytes);
  if (reverse) all.reverse();
  const entries = all
    .slice(0, Math.min(limit, 2))
    .map((name) => ({ name, version, value: stored.get(name) }));
  return { entries, more: all.length > entries.length, count: stored.size, revision: "r" };
}

/** Makes the calls of one key as a run does, but without its time limit. */
function runOf(stored: Map<string, number>, queries: any[] = []) {
  const row = new Row({ version: 1, revision: "r", maps: { open: stored.size } });
  return async (handle: (cx: StateCx<number>) => unknown) => {
    const { plan } = service("counter", COUNT).on(Add.withoutReply(), (_, cx) => handle(cx));
    const read = async ({ body }: { body: string }) => {
      queries.push(JSON.parse(body));
      return pageOf(stored, queries.at(-1));
    };
    const host: any = {
      plan,
      read,
      service: "counter",
      stragglers: { postpone() {} },
      logger: { warn() {}, error() {} },
    };
    const event: any = add("a", 1);
    const call = new Call(host, plan.handlerOf(event)!, [event], host);
    const [outcome] = await call.start(row);
    if (outcome!.outcome === "ack") row.apply(plan.state!, outcome!, call.handover);
    return outcome!;
  };
}

async function scripted(t: TestContext, stored: Record<string, unknown>, version = 1) {
  const node = await ScriptedNode.listen(t);
  node.intercept = ({ path, body }) => {
    if (!path.endsWith("/state/entries")) return false;
    if (body.key === "stale") return problem(409, "entries have changed");
    const state = body.with_state && { state: { version: 1, value: 3 } };
    return [200, { ...pageOf(new Map(Object.entries(stored)), body, version), ...state }];
  };
  return node;
}

const DELIVERED = { state: { version: 1, revision: "r", maps: { open: 1 } } };

suite("maps", () => {
  test("draining a map takes one small read per entry", async () => {
    for (const reverse of [false, true]) {
      const names = Array.from({ length: 50 }, (_, n) => `${100 + n}`);
      const queries: any[] = [];
      const drained: string[] = [];
      const call = runOf(new Map(names.map((name) => [name, 0])), queries);
      await call(async (cx) => {
        for (;;) {
          const [first] = await cx.map(Open).range({ limit: 1, reverse });
          if (!first) break;
          drained.push(first[0]);
          cx.map(Open).delete(first[0]);
        }
      });
      assert.deepEqual(drained, reverse ? names.reverse() : names);
      assert.equal(queries.length, 51);
      assert.ok(queries.every(({ limit }) => limit <= 2));
    }
  });

  test("reads equal a model, while earlier calls commit at any time", async () => {
    // JavaScript would put the emoji before U+FFFF.
    const names = ["", "a", "a\0", "ab", "b", "__proto__", "\ud7ff", "\uffff", "😀", "\u{10ffff}"];
    let seed = 1;
    const random = (n: number) => (seed = (seed * 48_271) % 2_147_483_647) % n;
    const name = () => names[random(names.length)]!;
    const maybeName = () => (random(3) === 0 ? name() : undefined);
    for (let round = 0; round < 40; round++) {
      const stored = new Map(names.filter(() => random(4) > 0).map((name) => [name, 0]));
      const call = runOf(stored);
      const uncommitted: any[] = [];
      let model = new Map(stored);
      for (let nCalls = 0; nCalls < 6; nCalls++) {
        const own = new Map(model);
        const fails = random(4) === 0;
        const outcome = await call(async (cx) => {
          const open = cx.map(Open);
          for (let step = 1; step <= 5; step++) {
            const [choice, chosen] = [random(40), name()];
            if (choice === 0) open.clear();
            if (choice === 1) cx.deleteState();
            if (choice < 2) own.clear();
            if (choice >= 2 && choice < 20) (open.delete(chosen), own.delete(chosen));
            if (choice >= 20) (open.set(chosen, step), own.set(chosen, step));

            const [from, after, to, prefix] = [maybeName(), maybeName(), maybeName(), maybeName()];
            const range: Range<string> = {
              from,
              after,
              to,
              prefix,
              reverse: random(2) === 0,
              limit: random(8),
            };
            const expected = [...own]
              .filter(([name]) => byBytes(name, from ?? "") >= 0 && name.startsWith(prefix ?? ""))
              .filter(([name]) => after === undefined || byBytes(name, after) > 0)
              .filter(([name]) => to === undefined || byBytes(name, to) < 0)
              .sort(([left], [right]) => byBytes(left, right) * (range.reverse ? -1 : 1));
            assert.deepEqual(await open.range(range), expected.slice(0, range.limit));
            assert.deepEqual(
              await open.getAll(names),
              names.map((name) => own.get(name)),
            );
            assert.equal(await open.size(), own.size);
          }
          if (fails) throw new Skip("as planned");
        });
        assert.equal(outcome.error, fails ? "as planned" : undefined);
        if (!fails) {
          model = own;
          uncommitted.push(JSON.parse(JSON.stringify(outcome)));
        }
        for (const { delete_state, maps } of uncommitted.splice(0, random(3))) {
          if (delete_state || maps?.open.clear) stored.clear();
          for (const name of maps?.open.remove ?? []) stored.delete(name);
          for (const [name, value] of Object.entries<number>(maps?.open.set ?? {}))
            stored.set(name, value);
        }
      }
    }
  });

  test("a read names its revision and the changes since, and only a stored map is read", async () => {
    const queries: any[] = [];
    const call = runOf(new Map([["a", 1]]), queries);
    await call((cx) => cx.map(map("other", { value: z.int() })).range());
    await call((cx) => cx.map(Open).size());
    await call((cx) => cx.map(Open).set("b", 2));
    await call((cx) => cx.map(Open).getAll(["a", "b"]));
    await call((cx) => cx.deleteState());
    await call((cx) => cx.map(Open).get("a"));
    assert.deepEqual(queries, [{ key: "a", map: "open", names: ["a"], revision: "r", changes: 1 }]);
  });

  test("a run passes the writes and the state of a key on, and decodes once for each event", async (t) => {
    const node = await ScriptedNode.listen(t);
    let nDecoded = 0;
    const state = z.array(z.int()).refine(() => ++nDecoded);
    const first = { state: { version: 1, value: [] } };
    const events = [add("a", 1, first), add("a", 2), add("a", -1), add("a", 3), add("b", 4, first)];
    const seen: unknown[] = [];
    const counter = service("counter", { state, initial: () => [] }).on(Add, async ({ by }, cx) => {
      cx.state.push(by);
      cx.map(Open).set(String(by), by);
      if (by < 0) throw new Skip();
      return seen.push([[...cx.state], await cx.map(Open).size()]);
    });
    node.start(counter);
    // On a busy machine, a run gives its last events back.
    do {
      [nDecoded, seen.length] = [0, 0];
      node.grant(...events);
    } while ((await node.settled()).at(-1) === "release");
    assert.deepEqual(seen, [
      [[1], 1],
      [[1, 2], 2],
      [[1, 2, 3], 3],
      [[4], 1],
    ]);
    // Each new state is checked, and a state is loaded for each key and after the skip.
    assert.equal(nDecoded, 4 + 3);
  });

  test("a handler can still read after its timeout", async (t) => {
    const node = await scripted(t, { a: 7 });
    const counter = service("counter", { ...COUNT, timeout: 1 });
    node.grant(add("a", 1, { state: { version: 1, revision: "r", maps: { open: 1 } } }));
    node.start(
      counter.on(Add.withoutReply(), async (_, cx) => {
        await until(() => node.overdue.length > 0);
        assert.equal(await cx.map(Open).get("a"), 7);
      }),
    );
    assert.deepEqual(await node.settled(), ["ack"]);
  });

  test("a stale revision and a newer entry end the call, although it catches them", async (t) => {
    const node = await scripted(t, { a: 1 }, 2);
    node.grantApart(add("stale", 1, DELIVERED), add("newer", 1, DELIVERED));
    node.start(
      service("counter", COUNT).on(Add, (_, cx) =>
        cx
          .map(Open)
          .get("a")
          .then(Number, () => 0),
      ),
    );
    assert.deepEqual(await node.settled(), ["unavailable", "unreadable_state"]);
    assert.match(node.outcomes[1].error, /entry "a" of the map open: the entry has version 2/);
  });

  test("an entry that was read keeps its unknown fields, until it is deleted", async (t) => {
    const stored = { n: 1, tier: "gold" };
    const node = await scripted(t, { read: stored, deleted: stored, blind: stored });
    const Items = map("open", { value: z.object({ n: z.int() }) });
    node.grant(add("a", 1, DELIVERED));
    node.start(
      service("counter", COUNT).on(Add.withoutReply(), async (_, cx) => {
        await cx.map(Items).getAll(["read", "deleted"]);
        cx.map(Items).delete("deleted");
        for (const name of ["read", "deleted", "blind"]) cx.map(Items).set(name, { n: 2 });
      }),
    );
    await node.settled();
    const set = { read: { n: 2, tier: "gold" }, deleted: { n: 2 }, blind: { n: 2 } };
    assert.deepEqual(node.outcomes[0].maps, {
      open: { clear: false, version: 1, set, remove: [] },
    });
    assert.match(node.logger.text, /an entry in the map open of counter has the field tier/);
  });

  test("numbers and tuples sort by their values, and bad entries are refused", async () => {
    const Days = map("days", { name: ["integer", "string"], value: z.string() });
    const days = testCx().map(Days);
    for (const name of [
      [10, "a/b"],
      [9, "z"],
      [100, ""],
      [10, "%"],
    ] as const)
      days.set(name, "");
    const names = async (range: Parameters<typeof days.range>[0]) =>
      (await days.range(range)).map(([name]) => name);
    assert.deepEqual(await names({ to: [100] }), [
      [9, "z"],
      [10, "%"],
      [10, "a/b"],
    ]);
    assert.deepEqual(await names({ prefix: [10], reverse: true, limit: 1 }), [[10, "a/b"]]);
    assert.equal(Days.encodeName([10, "a/b"]), "00000000000000000010/a%2Fb");
    const refused = (reason: RegExp) => (error: Error) => reason.test(String(error.cause));
    assert.throws(() => days.set([-1, ""], ""), refused(/an integer from 0/));
    assert.throws(() => days.set([1, "x".repeat(1024)], ""), refused(/the limit is 1024/));
    assert.throws(() => days.set([1, ""], "x".repeat(300_000)), refused(/the limit is 262144/));
  });

  test("a client upgrades entries, and reads them with the state", async (t) => {
    const node = await scripted(t, { a: 1, b: 2, c: 3 });
    const Cents = map("open", {
      value: z.int(),
      version: 2,
      upgrade: (_, euros) => 100 * Number(euros),
    });
    const cents = new Client({ server: node.url }).map(service("counter", COUNT), ["a/", 1], Cents);
    assert.deepEqual(await cents.range(), [
      ["a", 100],
      ["b", 200],
      ["c", 300],
    ]);
    assert.deepEqual([await cents.get("b"), await cents.size()], [200, 3]);
    const snapshot = await cents.snapshot({ after: "a", limit: 1 });
    assert.deepEqual(snapshot, { state: 3, entries: [["b", 200]], hasMore: true, size: 3 });
    assert.ok(node.requests.every(({ body }) => body.key === "a%2F/1" && !("revision" in body)));
  });

  test("a list of keys follows its cursor, also past an empty page", async (t) => {
    const node = await ScriptedNode.listen(t);
    const pages = [
      { keys: [{ key: "s/1", version: 1, state: 5 }], cursor: "x" },
      { keys: [], cursor: "y" },
      { keys: [{ key: "s/2", version: null, state: null }], cursor: "z" },
    ];
    node.intercept = () => [200, pages[node.requests.length - 1]];
    const found = [];
    const client = new Client({ server: node.url });
    for await (const one of client.states("counter", { prefix: ["s"], limit: 2 })) found.push(one);
    assert.deepEqual(found, [
      ["s/1", 5],
      ["s/2", undefined],
    ]);
    assert.equal(
      node.requests[2]?.path,
      "/v1/services/counter/state/keys?prefix=s%2F&limit=1&cursor=y",
    );
  });
});
