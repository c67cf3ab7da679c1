// Workflows on a real node. Each test gives its own key a function, and replaces that function to simulate a deploy.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { after, before, suite, test } from "node:test";
import {
  AskFailed,
  type Duration,
  Fatal,
  type RunHandle,
  Skip,
  StepCancelled,
  StepFailed,
  type Workflow,
  event,
  map,
  postgres,
  service,
} from "tidings";
import { type TestNode, testNode } from "tidings/testing";
import { z } from "zod";
import { ScriptedNode, problem } from "./scripted-node.mts";
import { COUNT, Noted, recordingLogger, until } from "./support.mts";

const Text = z.object({ key: z.string(), text: z.string().default("") });
const fields = { topic: "flows", key: "key", data: Text } as const;
const Start = event({ ...fields, type: "start.v1", reply: z.unknown() });
const Single = event({ ...fields, type: "single.v1", reply: z.unknown() });
const Ping = event({ ...fields, type: "ping.v1" });
const Query = event({ ...fields, type: "query.v1", reply: z.string() });
const Forget = event({ ...fields, type: "forget.v1" });
const Items = map("items", { value: z.int() });

type Wf = Workflow<typeof Start, typeof Ping | typeof Query, number>;
type Code = (wf: Wf, text: string) => Promise<unknown>;

const codes = new Map<string, Code>();
const hooks = new Map<string, (next: () => Promise<void>) => Promise<void>>();
const logger = recordingLogger();
const flows = service("flows", COUNT)
  .workflow(Start, { receives: [Ping, Query] }, ({ key, text }, wf) => codes.get(key)!(wf, text))
  .workflow(Single, { ifRunning: "skip" }, (_, wf) => wf.sleep("nap", "1h"))
  .on(Forget, (_, cx) => cx.deleteState())
  .around((cx, next) => hooks.get(cx.key)?.(next) ?? next());

let node: TestNode;
before(async () => (node = await testNode(flows, { logger })));
after(() => node.stop());

const refuse = () => Promise.reject(new Fatal("refused"));
const nextPing: Code = async (wf) => (await wf.receive("ping", Ping)).data.text;
const nap: Code = (wf, text) => wf.sleep("nap", "1h").then(() => text);

function keyFor(code: Code): string {
  const key = `key-${codes.size}`;
  codes.set(key, code);
  return key;
}

async function startAt(key: string, text = "", id?: string): Promise<RunHandle> {
  const run = await node.startWorkflow(flows, Start, { key, text }, { id });
  await node.settle();
  return run;
}

const start = (code: Code, text = "") => startAt(keyFor(code), text);

/** The entry counts of a key's maps. */
async function mapsOf(key: string): Promise<Record<string, number>> {
  await node.settle();
  const response = await fetch(`${node.url}/v1/services/flows/state?key=${key}`);
  const { maps = [] } = (await response.json()) as { maps?: { name: string; entries: number }[] };
  return Object.fromEntries(maps.map(({ name, entries }) => [name, entries]));
}

async function deadLettersOf(key: string): Promise<string> {
  const dead = (await node.deadLetters()).filter(({ event }) => event.key === key);
  return dead.map(({ message }) => message).join("\n");
}

async function post(path: string, body: object): Promise<void> {
  const headers = { "content-type": "application/json" };
  const response = await fetch(node.url + path, {
    method: "POST",
    headers,
    body: JSON.stringify(body),
  });
  assert.ok(response.ok, await response.text());
}

function resume({ key, id }: RunHandle, fixed: Code): Promise<void> {
  codes.set(key, fixed);
  return post("/v1/services/flows/run/resume", { key, id });
}

async function assertBroken(run: RunHandle, reason: RegExp): Promise<void> {
  assert.equal(await run.status(), "paused");
  const naming = logger.text
    .split("\n")
    .filter((line) => line.includes(`${run.id}\\" of workflow start.v1`));
  assert.match(naming.join("\n"), reason);
}

/** Books, runs `code`, and compensates after a failure. */
function saga(calls: unknown[], code: Code, undo: Code = async () => {}): Code {
  return async (wf, text) => {
    await wf.step("book", () => calls.push(`book${text}`));
    try {
      return await code(wf, text);
    } catch (error) {
      if (!(error instanceof StepFailed)) throw error;
      await undo(wf, text);
      await wf.step("undo", () => calls.push(`undo${text} ${error.name}`));
      throw error;
    }
  };
}

suite("replay", () => {
  test("each effect happens once under crashes, repeats and an outage", async () => {
    const seen = new Set<string>();
    let nEnds = 0;
    const key = keyFor(async (wf) => {
      seen.add(
        `${(await wf.now("now")).getTime()} ${await wf.random("random")} ${await wf.uuid("uuid")}`,
      );
      try {
        for (const month of [1, 2]) {
          await wf.step(`charge ${month}`, () => month, { retryFor: "1h" });
          await wf.once(`count ${month}`, (cx) => (cx.state += 1));
          await wf.sleep(`month ${month}`, "30d");
        }
        return await wf.ask("child", flows, Start, { key: child, text: "done" });
      } finally {
        await wf.emit("bye", Noted, "bye");
        nEnds += 1;
      }
    });
    const child = keyFor(nap);
    const node = await testNode(flows, {
      crashAfterEachStep: true,
      repeatEveryEvent: true,
      logger,
    });
    try {
      node.failStep("charge 2", { times: 2 });
      const run = await node.startWorkflow(flows, Start, { key });
      await node.advance("59d");
      assert.deepEqual(
        [await run.status(), await node.published(Noted), nEnds],
        ["waiting", [], 0],
      );
      await node.advance("26h");
      assert.equal(await run.result(), "done");
      assert.deepEqual(
        [node.stepCalls("charge 1"), node.stepCalls("charge 2"), seen.size],
        [1, 3, 1],
      );
      assert.deepEqual([await node.state(flows, key), await node.published(Noted)], [2, ["bye"]]);
    } finally {
      await node.stop();
    }
  });

  test("a service needs no state, and the test kit crashes at each wait and at the end", async (t) => {
    let nCalls = 0;
    const plain = service("plain")
      .workflow(Start, (_, wf) => ((nCalls += 1), wf.sleepUntil("past", new Date(0))))
      .on(Query, ({ text }) => text);
    const node = await testNode(plain, { crashAfterEachStep: true });
    t.after(() => node.stop());
    assert.deepEqual([await node.ask(plain, Start, { key: "a" }), nCalls], [null, 4]);
    assert.equal(await node.ask(plain, Query, { key: "a", text: "hi" }), "hi");
  });

  test("idempotency keys derive from the start event, and replays get unchanged results", async () => {
    const run = await start(async (wf) => {
      const list = await wf.step("list", () => [1]);
      list.push(2);
      await wf.sleep("nap", 0);
      return [list, await wf.step("pay", (key) => key)];
    });
    const token = (text: string) => createHash("sha256").update(text).digest("hex").slice(0, 32);
    const seed = token(`flows\n${run.key}\n${run.id}\nstart.v1`);
    assert.deepEqual(await run.result(), [[1, 2], token(`${seed}/0\npay`)]);
  });

  test("other handlers run during a wait, and deleting the state keeps the run", async () => {
    const read = (wf: Wf, name: string) =>
      wf.once(name, async (cx) => [cx.state, await cx.map(Items).size()]);
    const run = await start(async (wf) => {
      await wf.once("write", (cx) => cx.map(Items).set("a", (cx.state = 7)));
      const before = await read(wf, "before");
      await wf.sleep("nap", "1h");
      const after = await read(wf, "after");
      await wf.once("forget", (cx) => cx.deleteState());
      return [before, after, await nextPing(wf, "")].flat();
    });
    await node.publish(Ping, { key: run.key, text: "kept" });
    await node.publish(Forget, { key: run.key });
    await node.advance("1h");
    assert.deepEqual(await run.result(), [7, 1, 0, 0, "kept"]);
  });

  test("a deploy may add and reorder steps, and patch in a wait; deadlines stay", async () => {
    const calls: string[] = [];
    const steps = async (wf: Wf, names: string) => {
      for (const name of names)
        await wf.step(name, () => calls.push(name), { added: name === "c" });
    };
    const old = await start((wf) => steps(wf, "ab").then(() => nap(wf, "")));
    const patched: Code = async (wf) => {
      await steps(wf, "cba");
      const isNew = await wf.patched("early");
      if (isNew) await wf.sleep("extra", 1);
      await wf.sleep("nap", isNew ? 1 : "9d");
      return [isNew, await wf.patched("late")];
    };
    codes.set(old.key, patched);
    await node.advance("1h");
    assert.deepEqual([await old.result(), calls.join("")], [[false, true], "abc"]);
    assert.deepEqual(await (await start(patched)).result(), [true, true]);
  });

  test("steps that a retry no longer reaches still enter the journal", async () => {
    let nCalls = 0;
    const pay = (wf: Wf) => wf.step("pay", () => (nCalls += 1));
    const run = await start(async (wf) => {
      await pay(wf);
      codes.set(wf.key, async (wf) => [
        await wf.patched("moved"),
        await nap(wf, "x"),
        await pay(wf),
      ]);
      throw new Error("crash");
    });
    await node.advance("2h");
    assert.deepEqual(await run.result(), [false, "x", 1]);
  });

  test("large values exceed one ack, and expire with their run", async () => {
    const values = [1_000_000, 50_000, ...Array<number>(12).fill(15_000)].map(
      (nBytes, n) => `${n}${"é".repeat(nBytes / 2)}`,
    );
    const run = await start(async (wf, text) => {
      const count = await wf.once("count", (cx) => (cx.state += 1));
      const results = await Promise.all(values.map((value, n) => wf.step(`big ${n}`, () => value)));
      await wf.sleep("nap", 0);
      return [count, text.length, results.join() === values.join()];
    }, "x".repeat(300_000));
    assert.deepEqual(await run.result(), [1, 300_000, true]);
    await node.advance("25h");
    assert.deepEqual(await mapsOf(run.key), { "tidings.expiry": 1 });
    await assert.rejects(run.status(), { name: "RunError", status: "unknown" });
  });

  test("large integers and other exact values survive every kind of record", async () => {
    const exact = [
      2n ** 64n + 1n,
      -(2n ** 53n),
      0.1,
      1e21,
      "\u2028é😀",
      null,
      { ["__proto__"]: 1 },
    ];
    const data = z.object({ key: z.string(), value: z.unknown(), isLast: z.boolean().optional() });
    const fields = { topic: "exact", key: "key", data, reply: z.unknown() } as const;
    const [Begin, Tell] = [
      event({ ...fields, type: "begin.v1" }),
      event({ ...fields, type: "tell.v1" }),
    ];
    const Echo = event({ ...fields, type: "echo.v1" });
    const echo = service("echo").on(Echo, ({ value }) => value);
    const keeper = service("keeper").workflow(Begin, { receives: [Tell] }, async (start, wf) => {
      if (!start.isLast) return wf.continueAsNew({ ...start, isLast: true });
      const step = await wf.step("step", () => start.value, { result: z.unknown() });
      const value = await wf.once("once", () => step, { result: z.unknown() });
      const reply = await wf.ask("ask", echo, Echo, { key: "a", value });
      const signal = await wf.receive("signal", Tell);
      await wf.reply(signal, signal.data.value);
      await wf.sleep("replay", 0);
      return [start.value, step, value, reply, signal.data.value];
    });
    const instances = [await node.start(echo), await node.start(keeper)];
    const run = await node.startWorkflow(keeper, Begin, { key: "a", value: exact });
    assert.deepEqual(await node.ask(keeper, Tell, { key: "a", value: exact }), exact);
    assert.deepEqual(await run.result(), Array(5).fill(exact));
    await Promise.all(instances.map((instance) => instance.stop()));
  });

  test("the answers of one ask may have many MiB", async () => {
    const bulky = service("bulky").on(Query.in("bulky"), () => "x".repeat(60_000));
    const instance = await node.start(bulky);
    const requests = Array.from({ length: 50 }, (_, n) => ({ key: `${n}` }));
    const run = await start(async (wf) => {
      const replies = await wf.askAll("all", bulky, Query.in("bulky"), requests);
      await wf.sleep("replay", 0);
      return replies.join("").length;
    });
    assert.equal(await run.result(), 3_000_000);
    await instance.stop();
  });

  test("an ask without requests replays before the open wait", async () => {
    const run = await start(async (wf) => [
      await wf.askAll("none", flows, Start, []),
      await nap(wf, "x"),
    ]);
    await node.advance("1h");
    assert.deepEqual(await run.result(), [[], "x"]);
  });

  test("keepFor and keepFailedFor decide when finished runs expire", async () => {
    const Kept = Start.in("kept");
    const kept = service("kept").workflow(
      Kept,
      { keepFor: "10m", keepFailedFor: "1h" },
      async ({ key }) => (key === "bad" ? refuse() : 1),
    );
    const instance = await node.start(kept);
    const runs = [
      await node.startWorkflow(kept, Kept, { key: "good" }),
      await node.startWorkflow(kept, Kept, { key: "bad" }),
    ];
    const statusesAfter = async (duration: Duration) => {
      await node.advance(duration);
      return Promise.all(runs.map((run) => run.status().catch((error) => error.status)));
    };
    assert.deepEqual(await statusesAfter("5m"), ["completed", "failed"]);
    assert.deepEqual(await statusesAfter("6m"), ["unknown", "failed"]);
    assert.deepEqual(await statusesAfter("50m"), ["unknown", "unknown"]);
    await instance.stop();
  });

  test("continueAsNew keeps the caller and the signals, and drops the journal", async () => {
    const keys = new Set<string>();
    const key = keyFor(async (wf, text) => {
      if (text.length === 3) return text;
      await wf.step("work", (key) => (keys.add(key), "x".repeat(5_000)));
      await wf.sleep("nap", 0);
      return wf.continueAsNew({ key, text: text + (await nextPing(wf, "")) });
    });
    await node.publishAll(
      Ping,
      [..."abc"].map((text) => ({ key, text })),
    );
    assert.deepEqual([await node.ask(flows, Start, { key }), keys.size], ["abc", 3]);
    assert.deepEqual(await mapsOf(key), { "tidings.expiry": 1, "tidings.runs": 1 });
  });

  test("nothing takes effect after a wait has suspended the run", async () => {
    let hasResumed = false;
    const run = await start(async (wf) => {
      await Promise.race([nextPing(wf, ""), once(wf.signal, "abort")]);
      hasResumed = true;
      await Promise.all([wf.once("add", (cx) => (cx.state += 1)), wf.step("too late", () => 1)]);
    });
    assert.deepEqual(
      [
        hasResumed,
        await run.status(),
        await node.state(flows, run.key),
        node.stepCalls("too late"),
      ],
      [true, "waiting", undefined, 0],
    );
    assert.match(logger.text, /began after the function had stopped.*timeout option/);
  });
});

suite("starts and signals", () => {
  test("the same ID shares a result, and other IDs queue in order", async () => {
    const first = await start(nap, "first");
    const { key, id } = first;
    await startAt(key, "repeated", id);
    await assert.rejects(startAt("another key", "", id), { name: "IdInUse" });
    const [second, third] = [await startAt(key, "second"), await startAt(key, "third")];
    await node.advance("30m");
    const joined = node.ask(flows, Start, { key, text: "ignored" }, { id });
    await assert.rejects(second.result({ timeout: 1 }), { status: "queued" });
    await node.advance("40m");
    assert.deepEqual(
      [await joined, await second.status(), await third.status()],
      ["first", "waiting", "queued"],
    );
    await node.advance("2h");
    assert.equal(await node.ask(flows, Start, { key }, { id }), "first");
    assert.equal(await node.workflowRun(flows, Start, key, third.id).result(), "third");
    await node.publish(Single, { key }, { id: second.id });
    assert.match(await deadLettersOf(key), /already belongs to run/);
  });

  test("ifRunning skips a second start, and names the open run", async () => {
    const { key, id } = await node.startWorkflow(flows, Single, { key: "single" });
    await assert.rejects(node.ask(flows, Single, { key }), {
      outcome: "failed",
      message: new RegExp(id),
    });
  });

  test("receive takes the oldest match, replies, and keeps its deadline", async () => {
    const run = await start(async (wf) => {
      const query = await wf.receive("query", Query);
      await wf.reply(query, "pong");
      const missing = await wf.receive("z", Ping, {
        timeout: "1h",
        where: ({ text }) => text === "z",
      });
      const b = await wf.receive("b", [Ping, Query], { where: ({ text }) => text === "b" });
      return [missing ?? "timeout", b.type, await nextPing(wf, "")];
    });
    const { key } = run;
    await run.signal(Ping, { key, text: "a" });
    assert.equal(await node.ask(flows, Query, { key }), "pong");
    const unanswered = assert.rejects(
      node.ask(flows, Query, { key, text: "b" }),
      /without replying/,
    );
    const unread = assert.rejects(node.ask(flows, Query, { key }), /without receiving/);
    await node.advance("40m");
    await node.publish(Ping, { key, text: "c" });
    await node.advance("21m");
    assert.deepEqual(await run.result(), ["timeout", "query.v1", "a"]);
    await Promise.all([
      unanswered,
      unread,
      assert.rejects(run.signal(Ping, { key: "other" }), /run's key/),
    ]);
  });

  test("a deadline counts exactly the signals published in time, even after an outage", async () => {
    const auction: Code = async (wf) => {
      const until = new Date((await wf.now("start")).getTime() + 3_600_000);
      const bids: string[] = [];
      for (;;) {
        const bid = await wf.receive(`bid ${bids.length}`, Ping, { until });
        if (!bid) return bids;
        bids.push(bid.data.text);
      }
    };
    const run = await start(auction);
    const { key } = run;
    codes.set(key, refuse);
    for (const text of ["5", "6"]) await run.signal(Ping, { key, text });
    await node.advance("70m");
    await run.signal(Ping, { key, text: "99" });
    await resume(run, auction);
    assert.deepEqual(await run.result(), ["5", "6"]);
  });

  test("a long backlog of signals is drained in order, in several commits", async () => {
    const texts = Array.from({ length: 34 }, (_, n) => String(n));
    let nCalls = 0;
    const key = keyFor(async (wf) => {
      nCalls += 1;
      const received = [];
      for (const name of texts) received.push((await wf.receive(name, Ping)).data.text);
      return received;
    });
    await node.publishAll(
      Ping,
      texts.map((text) => ({ key, text })),
    );
    assert.deepEqual([await node.ask(flows, Start, { key }), nCalls], [texts, 2]);
  });

  test("a receive reads further pages of signals, and leaves the others in order", async () => {
    const run = await start(async (wf) => {
      await nap(wf, "");
      const last = await wf.receive("last", Ping, { where: ({ text }) => text.startsWith("7") });
      const received = [last, await wf.receive("a", Ping), await wf.receive("b", Ping)];
      return received.map(({ data }) => data.text[0]);
    });
    for (let n = 0; n < 8; n++)
      await run.signal(Ping, { key: run.key, text: `${n}`.repeat(200_000) });
    await node.advance("1h");
    assert.deepEqual(await run.result(), ["7", "0", "1"]);
  });

  test("a finished run's signals never reach the next run", async () => {
    const first = await start(nextPing);
    const { key } = first;
    const [second, third] = [await startAt(key), await startAt(key)];
    await third.signal(Ping, { key, text: "third" });
    await node.publishAll(
      Ping,
      ["click", "double click"].map((text) => ({ key, text })),
    );
    await first.signal(Ping, { key, text: "late" });
    assert.equal(await second.status(), "waiting");
    await node.publish(Ping, { key, text: "second" });
    assert.deepEqual(await Promise.all([first, second, third].map((run) => run.result())), [
      "click",
      "second",
      "third",
    ]);
    await node.advance("30d");
    await assert.rejects(node.ask(flows, Query, { key }), /the signal arrived too late/);
    await node.advance("62d");
    assert.deepEqual(await mapsOf(key), {});
  });

  test("an early signal waits an hour for its run, and can then be redriven", async () => {
    const slow: Code = (wf) => wf.sleep("nap", "2h").then(() => nextPing(wf, ""));
    const [timely, tardy] = [keyFor(slow), keyFor(nextPing)];
    await node.publishAll(
      Ping,
      [timely, tardy].map((key) => ({ key, text: "early" })),
    );
    await node.advance("50m");
    const run = await startAt(timely);
    await node.advance("2h");
    assert.equal(await run.result(), "early");
    assert.match(await deadLettersOf(tardy), /no run started within an hour/);
    const late = await startAt(tardy);
    await post("/v1/services/flows/dead/redrive", { where: { topic: "tidings.timers.flows" } });
    assert.equal(await late.result(), "early");
  });

  test("a malformed, oversized or excess signal is dead-lettered, and the run continues", async () => {
    const run = await start(nap, "done");
    const { key } = run;
    await node.publish(Ping, { key, text: "x".repeat(250_000) });
    const picky = Ping.in("picky");
    const data = Text.refine(({ text }) => text !== "bad");
    const instance = await node.start(
      service("picky").workflow(
        Start.in("picky"),
        { receives: [{ ...picky, data }] },
        async () => 1,
      ),
    );
    await node.publish(picky, { key, text: "bad" });
    assert.match(await deadLettersOf(key), new RegExp(`${run.id}.*may have 245760`));
    assert.match(await deadLettersOf(key), /data: Invalid/);
    await instance.stop();
    if (!process.env["QUICK_TESTS"]) {
      await node.publishAll(Ping, Array(1_001).fill({ key }));
      assert.match(await deadLettersOf(key), new RegExp(`buffer of run "${run.id}.*is full`));
    }
    await node.advance("1h");
    assert.equal(await run.result(), "done");
  });
});

suite("failures", () => {
  test("Fatal and Skip fail the run, also after a wait and inside a step", async () => {
    const skip = () => Promise.reject(new Skip("refused"));
    for (const end of [refuse, skip, (wf: Wf) => wf.step("skip", skip)]) {
      const run = await start(async (wf) => {
        await wf.sleep("nap", 0);
        await wf.once("add", (cx) => (cx.state += 1));
        await end(wf);
      });
      await assert.rejects(run.result(), { status: "failed", message: /refused/ });
      assert.equal(await node.state(flows, run.key), 1);
      assert.match(logger.text, new RegExp(`a workflow run has failed.*${run.id}`));
    }
  });

  test("an unhandled failure pauses the run, which can then be cancelled", async () => {
    const child = keyFor(refuse);
    for (const code of [
      (wf: Wf) => wf.step("pay", refuse),
      (wf: Wf) => wf.ask("pay", flows, Start, { key: child }),
    ]) {
      const run = await start(code);
      assert.equal(await run.status(), "paused");
      await run.cancel();
      await assert.rejects(run.result(), { status: "cancelled" });
    }
  });

  test("so can a run whose new step fails before its open wait", async () => {
    const run = await start(nap);
    codes.set(run.key, (wf) => wf.step("added", refuse, { added: true }).then(() => nap(wf, "")));
    await run.cancel();
    await assert.rejects(run.result(), { status: "cancelled" });
  });

  test("concurrent failures replay in the same order during a compensation that waits", async () => {
    const calls: string[] = [];
    const run = await start(
      saga(calls, (wf) => Promise.all([wf.step("b", refuse), wf.step("a", refuse)]), nap),
    );
    await node.advance("1h");
    await assert.rejects(run.result(), { status: "failed", message: /"a" failed: refused/ });
    assert.deepEqual(calls, ["book", "undo StepFailed"]);
  });

  test("a failed ask has all results, and late answers are ignored", async () => {
    const requests = [async () => 1, refuse, nap].map((code) => ({ key: keyFor(code) }));
    const show = (it: unknown) =>
      it instanceof AskFailed ? `${it.outcome} ${it.outcomeUnknown}` : it;
    const run = await start(async (wf) => {
      const error = await wf
        .askAll("all", flows, Start, requests, { timeout: "1m" })
        .catch((error) => error);
      const settled = await wf.askAllSettled("again", flows, Start, requests);
      return [
        error.text,
        error.results.map(show),
        settled.map(show),
        await wf.askAll("none", flows, Start, []),
      ];
    });
    await node.advance("3h");
    assert.deepEqual(await run.result(), [
      "refused",
      [1, "failed false", "timeout true"],
      [1, "failed false", ""],
      [],
    ]);
  });

  test("neither the function nor a hook can swallow an error in once", async () => {
    let nCalls = 0;
    const key = keyFor((wf) =>
      wf
        .once("add", (cx) => {
          cx.state += 1;
          assert.ok(++nCalls > 1);
          return cx.state;
        })
        .catch(() => "caught"),
    );
    hooks.set(key, (next) => next().catch(() => {}));
    assert.equal(await node.ask(flows, Start, { key }), 1);
  });

  test("a hook cannot drop the waking event", async () => {
    const runs = [await start(nap), await start(nap)] as const;
    hooks.set(runs[0].key, async () => {}).set(runs[1].key, refuse);
    await node.advance("1h");
    for (const run of runs) assert.equal(await run.status(), "paused");
  });
});

suite("cancellation", () => {
  test("it is raised once at a sleep, a receive or a running step", async () => {
    const hang: Code = (wf) => wf.step("hang", () => once(wf.signal, "abort").then(() => 1));
    for (const code of [nap, nextPing, hang]) {
      const calls: string[] = [];
      const key = keyFor(saga(calls, code, (wf) => wf.sleep("cool off", 1)));
      const run = await node.startWorkflow(flows, Start, { key });
      await (code === hang ? until(() => node.stepCalls("hang")) : node.settle());
      assert.equal((await run.cancel()).outcome, "cancelling");
      await assert.rejects(run.result(), { status: "cancelled" });
      assert.deepEqual(calls, ["book", "undo StepCancelled"]);
      assert.equal((await run.cancel()).outcome, "too_late");
    }
  });

  test("a parent compensates only after its children have", async () => {
    const calls: string[] = [];
    const child = { key: keyFor(saga(calls, nextPing, nap)), text: " child" };
    const requests = [{ key: keyFor(async () => "done") }, ...Array(19).fill(child)];
    let results: readonly unknown[] = [];
    const run = await start(
      saga(calls, (wf) =>
        wf.askAll("children", flows, Start, requests).catch((error) => {
          if (error instanceof StepCancelled) results = error.results;
          throw error;
        }),
      ),
    );
    await run.cancel();
    assert.equal(await run.status(), "cancelling");
    await node.advance("1h");
    await assert.rejects(run.result(), { status: "cancelled" });
    assert.deepEqual(calls, [
      "book",
      "book child",
      "undo child StepCancelled",
      "undo StepCancelled",
    ]);
    assert.deepEqual(
      results.map((it) => (it instanceof AskFailed ? it.outcome : it)),
      ["done", ...Array(19).fill("cancelled")],
    );
  });

  test("a compensation is shielded until the next sleep", async () => {
    const calls: unknown[] = [];
    const child = keyFor(nap);
    const run = await start(async (wf) => {
      await wf.step("pay", refuse).catch(() => {});
      const reply = await wf.ask("refund", flows, Start, { key: child, text: "refunded" });
      await wf.step("mail", () => calls.push(reply));
      await wf.sleep("next month", "30d");
    });
    await run.cancel();
    await node.advance("1h");
    await assert.rejects(run.result(), {
      status: "cancelled",
      message: /was cancelled at "next month"/,
    });
    assert.deepEqual(calls, ["refunded"]);
  });

  test("a loop cannot swallow it, and a failed compensation fails the run", async () => {
    const swallow = (wf: Wf) => nextPing(wf, "").catch(() => {});
    const loop = await start((wf) => swallow(wf).then(() => wf.continueAsNew({ key: wf.key })));
    const broken = await start(async (wf) => {
      await swallow(wf);
      await wf.step("refund", refuse).finally(() => wf.emit("alert", Noted, "help"));
    });
    await Promise.all([loop.cancel(), broken.cancel()]);
    assert.deepEqual([await loop.status(), await broken.status()], ["cancelled", "failed"]);
  });

  test("a signal that cannot be buffered never carries the compensation", async () => {
    const calls: string[] = [];
    const code = saga(
      calls,
      (wf) => wf.receive("none", Ping, { where: () => false }),
      (wf) => wf.step("refund", () => calls.push("refund")).then(() => wf.sleep("rest", 0)),
    );
    const run = await start(code);
    const { key } = run;
    codes.set(key, refuse);
    await run.signal(Ping, { key, text: "x".repeat(250_000) });
    assert.equal(await run.status(), "paused");
    codes.set(key, code);
    await run.cancel();
    await assert.rejects(run.result(), { status: "cancelled" });
    assert.deepEqual(calls, ["book", "refund", "undo StepCancelled"]);
  });

  test("a run whose workflow was removed is retried, and can be force-cancelled", async () => {
    const [Old, New, Go] = [Start.in("retired"), Single.in("retired"), Ping.in("retired")];
    const version = (type: typeof Old | typeof New) =>
      node.start(
        service("retired").workflow(type, { receives: [Go] }, (_, wf) => wf.receive("go", Go)),
      );
    const first = await version(Old);
    const run = await node.startWorkflow("retired", Old, { key: "a" });
    await node.settle();
    await first.stop();
    const second = await version(New);
    await run.signal(Go, { key: "a" });
    await until(async () => (await run.status()) === "retrying");
    await run.cancel({ force: true });
    await assert.rejects(run.result(), { status: "cancelled" });
    await second.stop();
  });

  test("cancelling a key never begins its queued run", async () => {
    const texts = new Set<string>();
    const { key } = await start((wf, text) => (texts.add(text), nap(wf, text)), "open");
    const queued = await startAt(key, "queued");
    await node.cancelKey(flows, key);
    assert.deepEqual([await queued.status(), [...texts]], ["cancelled", ["open"]]);
  });

  test("queued and force-cancelled runs end without running code", async () => {
    const calls: string[] = [];
    const open = await start(saga(calls, nextPing), " 1");
    const [queued, next] = [await startAt(open.key, " 2"), await startAt(open.key, " 3")];
    await queued.cancel();
    assert.equal(await queued.status(), "cancelled");
    await open.cancel({ force: true });
    await node.settle();
    const response = await fetch(`${node.url}/v1/services/flows/run?key=${open.key}&id=${open.id}`);
    const { timeline } = (await response.json()) as { timeline: { name: string }[] };
    assert.deepEqual(
      timeline.map(({ name }) => name),
      ["book", "ping"],
    );
    assert.deepEqual(
      [await open.status(), await next.status(), calls],
      ["cancelled", "waiting", ["book 1", "book 3"]],
    );
  });
});

suite("a broken rule pauses the run, names it, and commits nothing", () => {
  const step = (wf: Wf) => wf.step("a", () => 1);
  const sleep = (wf: Wf, name = "b") => wf.sleep(name, 0);
  const rules: Record<string, [Code, RegExp]> = {
    "a repeated name": [(wf) => step(wf).then(() => sleep(wf, "a")), /used twice/],
    "two waits": [(wf) => Promise.race([sleep(wf), nextPing(wf, "")]), /one thing at a time/],
    "a step beside a wait": [(wf) => Promise.all([nap(wf, ""), step(wf)]), /one thing at a time/],
    "a wait beside a step": [(wf) => Promise.all([step(wf), sleep(wf)]), /overlap or be inside/],
    "a wait in a step": [(wf) => wf.step("a", () => sleep(wf)), /overlap or be inside/],
    "an emit in a step": [(wf) => wf.step("a", () => wf.emit("b", Noted, "")), /inside the step/],
    "a step in a once": [(wf) => wf.once("b", () => step(wf)), /inside the once/],
    "a deleted state": [
      (wf) =>
        wf.once("a", (cx) => cx.deleteState()).then(() => wf.once("b", (cx) => (cx.state = 1))),
      /has deleted the state/,
    ],
    "a once beside a step": [
      (wf) => Promise.all([step(wf), wf.once("b", () => 1)]),
      /might reorder/,
    ],
    "a promise as a step": [(wf) => wf.step("a", Promise.resolve() as never), /needs a function/],
    "a negative timeout": [(wf) => wf.receive("a", Ping, { timeout: -1 }), /deadline as `until`/],
    "Fatal in a once": [(wf) => wf.once("b", refuse), /threw Fatal/],
    "a reserved timer": [(wf) => wf.once("b", (cx) => cx.cancelTimer("tidings.wake")), /reserved/],
    "an unawaited wait": [async (wf) => void sleep(wf), /missing await/],
    "an unawaited wait before a restart": [
      (wf) => (void sleep(wf), wf.continueAsNew({ key: wf.key })),
      /missing await/,
    ],
    "an unawaited step": [async (wf) => void step(wf), /await every step/],
    "an undeclared signal": [(wf) => wf.receive("a", Forget as never), /cannot receive forget.v1/],
    "a deadlock": [(wf) => wf.ask("a", flows, Start, { key: wf.key }), /deadlock/],
    "a large result": [async () => "x".repeat(70_000), /limit is 65536/],
    "a turn that exceeds a report": [
      async (wf) => {
        for (const name of "ab") await wf.once(name, () => "x".repeat(800_000));
      },
      /the limit is 1.5 MiB/,
    ],
    "another key": [(wf) => wf.continueAsNew({ key: "other" }), /cannot change the key/],
    "a full journal": [
      async (wf) => {
        for (let n = 0; ; n++) await wf.emit(`${n}`, Noted, "");
      },
      /continueAsNew/,
    ],
  };
  for (const [name, [code, reason]] of Object.entries(rules)) {
    test(name, async () => {
      const run = await start(async (wf) => {
        await wf.once("add", (cx) => (cx.state += 1));
        return code(wf, "").catch(() => "caught");
      });
      await assertBroken(run, reason);
      await resume(run, (wf) => wf.once("read", (cx) => cx.state));
      assert.equal(await run.result(), 0);
    });
  }

  test("many broken runs all pause, and open no circuit breaker", async () => {
    for (let n = 0; n < 12; n++)
      await assertBroken(await start(async (wf) => void sleep(wf)), /missing await/);
  });

  test("reordered requests, at an open ask and in a replay", async () => {
    const requests = [keyFor(nap), keyFor(nap)].map((key) => ({ key }));
    const asking =
      (list: typeof requests): Code =>
      (wf) =>
        wf.askAll("all", flows, Start, list).then(() => wf.sleep("rest", "2h"));
    const run = await start(asking(requests));
    for (let wait = 0; wait < 2; wait++) {
      codes.set(run.key, asking(requests.toReversed()));
      await node.advance("121m");
      await assertBroken(run, /sort the requests/);
      await resume(run, asking(requests));
      await node.settle();
    }
    assert.equal(await run.status(), "completed");
  });

  const original: Code = (wf) =>
    wf.step("outer", () => step(wf), { input: 1 }).then(() => nextPing(wf, ""));
  const deploys: Record<string, [Code, RegExp]> = {
    "removes the open wait": [async () => 1, /reached its end.*patched/],
    "adds an earlier wait": [(wf) => sleep(wf), /reached the sleep.*patched/],
    "continues early": [(wf) => wf.continueAsNew({ key: wf.key }), /reached continueAsNew/],
    "fails early": [refuse, /reached the error/],
    "changes a kind": [(wf) => sleep(wf, "outer"), /recorded as step/],
    "changes an input": [(wf) => wf.step("outer", () => 1, { input: 2 }), /different input/],
    "changes a type": [
      (wf) => wf.step("outer", () => "", { result: z.string() }),
      /does not match/,
    ],
    "repeats an inner step": [
      (wf) => original(wf, "").then(() => wf.step("next", () => step(wf))),
      /used twice/,
    ],
  };
  for (const [name, [code, reason]] of Object.entries(deploys)) {
    test(`a deploy that ${name}, until it is fixed`, async () => {
      const run = await start(original);
      const { key } = run;
      codes.set(key, code);
      await run.signal(Ping, { key, text: "resumed" });
      await assertBroken(run, reason);
      await resume(run, original);
      assert.equal(await run.result(), "resumed");
    });
  }
});

test("unsupported definitions are rejected at startup", async () => {
  const code = async () => 1;
  const base = () => service("s").workflow(Start, { receives: [Ping] }, code);
  const database = { adapter: {} } as ReturnType<typeof postgres>;
  assert.throws(() => service("s", { database }).workflow(Start, code), /its own service/);
  assert.throws(() => service("s", { broadcast: true }).workflow(Start, code), /its own service/);
  assert.throws(() => base().onBatch(Forget, code).plan.seal(), /its own service/);
  assert.throws(() => base().workflow(Noted, code), /has no key/);
  assert.throws(() => base().on(Ping, code).plan.seal(), /cannot have another handler/);
  assert.throws(() => base().workflow(Ping, code).plan.seal(), /cannot have another handler/);
  await assert.rejects(
    node.start(base().workflow(Single, { retry: { attempts: 3 } }, code)),
    /one retry policy/,
  );
  for (const options of [{ keepFor: "9m" }, { keepFailedFor: "366d" }] as const)
    await assert.rejects(node.start(service("s").workflow(Start, options, code)), /keep_\w+_ms/);
  assert.throws(() => map("tidings.run", { value: z.int() }), /reserved/);
  assert.throws(() => service("s", COUNT).onTimer("tidings.wake", code), /reserved/);
  await assert.rejects(node.startWorkflow(flows, Noted, ""), /needs a key/);
});

test("the plan lists only the start of a workflow", () => {
  const { handlers } = service("s")
    .workflow(Start, { receives: [Ping] }, async () => 1)
    .plan.seal();
  assert.deepEqual(
    handlers.map(({ type }) => type),
    ["start.v1"],
  );
});

test("a node of the previous release fails the startup, and must be upgraded first", async (t) => {
  for (const detail of [
    "a plan with a workflow needs a handler for tidings.workflow.timer.v1",
    "unknown field `keep_for_ms`, expected `receives` at line 1 column 300",
  ]) {
    const old = await ScriptedNode.listen(t);
    old.intercept = ({ body }) => Boolean(body.plan) && problem(422, detail);
    const instance = old.start(service("s").workflow(Start, { keepFor: "1h" }, async () => 1));
    await assert.rejects(instance.whenReady(), {
      name: "PlanError",
      message: /upgrade the nodes first/,
    });
  }
});
