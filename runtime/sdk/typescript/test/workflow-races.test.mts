// Concurrent steps, timers, `select` and `join` in workflows on a real node.

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, suite, test } from "node:test";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import {
  AskFailed,
  Fatal,
  type RunHandle,
  StepCancelled,
  type Workflow,
  event,
  service,
} from "tidings";
import { type TestNode, testNode } from "tidings/testing";
import { z } from "zod";
import { ScriptedNode, add } from "./scripted-node.mts";
import { Noted, recordingLogger, until } from "./support.mts";

const Text = z.object({ key: z.string(), text: z.string().default("") });
const fields = { topic: "races", key: "key", data: Text } as const;
const Start = event({ ...fields, type: "start.v1", reply: z.unknown() });
const Ping = event({ ...fields, type: "ping.v1" });
const Chat = event({ ...fields, type: "chat.v1", reply: z.unknown() });
const Hasty = event({ ...fields, topic: "hasty", type: "start.v1", reply: z.unknown() });

type Wf = Workflow<typeof Start, typeof Ping>;
type Code = (wf: Wf, text: string) => Promise<unknown>;

const codes = new Map<string, Code>();
const logger = recordingLogger();
const races = service("races")
  .workflow(Start, { receives: [Ping] }, ({ key, text }, wf) => codes.get(key)!(wf, text))
  .workflow(Chat, { receives: [Chat] }, async ({ text }, wf) => {
    return [text, (await wf.receive("next", Chat)).data.text];
  });
const hasty = service("hasty").workflow(Hasty, { timeout: "1s" }, ({ key }, wf) =>
  codes.get(key)!(wf as unknown as Wf, ""),
);

let node: TestNode;
before(async () => (node = await testNode(races, hasty, { logger })));
after(() => node.stop());

const refuse = () => Promise.reject(new Fatal("refused"));
const nap = (wf: Wf) => wf.sleep("nap", "1h").then(() => "rested");
const hang = (wf: Wf, name: string) => wf.step(name, () => once(wf.signal, "abort").then(() => 0));

function keyFor(code: Code): string {
  const key = `key-${codes.size}`;
  codes.set(key, code);
  return key;
}

async function start(code: Code, type = Start): Promise<RunHandle> {
  const run = await node.startWorkflow(type.topic, type, { key: keyFor(code) });
  await node.settle();
  return run;
}

async function assertPaused(run: RunHandle, reason: RegExp): Promise<void> {
  assert.equal(await run.status(), "paused");
  const lines = logger.text.split("\n").filter((line) => line.includes(run.id));
  assert.match(lines.join("\n"), reason);
  await run.cancel({ force: true });
}

suite("concurrent steps", () => {
  test("they replay in the order in which they finished", async () => {
    const shipped: string[] = [];
    const run = await start(async (wf) => {
      const out: string[] = [];
      const quote = async (name: string, place: number) =>
        out.push(await wf.step(name, () => until(() => out.length === place).then(() => name)));
      await Promise.all([quote("a", 2), quote("b", 1), quote("c", 0)]);
      for (const [index, name] of out.entries()) {
        await wf.step(`ship ${index}`, () => shipped.push(name));
        await wf.sleep(`pause ${index}`, 0);
      }
      return out;
    });
    assert.deepEqual([await run.result(), shipped], [[..."cba"], [..."cba"]]);
  });

  for (const combinator of ["race", "any"] as const) {
    test(`Promise.${combinator} keeps its winner, and abandons the loser at the wait`, async () => {
      const calls: string[] = [];
      const run = await start(async (wf) => {
        const slow = wf.step("slow", async () => {
          await once(wf.signal, "abort");
          return `${calls.push("aborted")}`;
        });
        const steps = [slow, wf.step("fast", () => "fast")];
        const winner = await (combinator === "race" ? Promise.race(steps) : Promise.any(steps));
        await wf.step(`book ${winner}`, () => calls.push(winner));
        await wf.sleep("replay", 0);
        return winner;
      });
      assert.deepEqual([await run.result(), calls], ["fast", ["fast", "aborted"]]);
    });
  }

  test("awaiting an abandoned step pauses the run, and names that step", async () => {
    const run = await start(async (wf) => {
      const slow = hang(wf, "slow");
      await Promise.race([slow, wf.step("fast", () => 1)]);
      await wf.sleep("replay", 0);
      return slow;
    }, Hasty);
    await assertPaused(run, /await the step \\"slow\\", which was abandoned/);
  });

  test("a forced cancellation ends a run that awaits an abandoned step", async () => {
    const stranded = Promise.withResolvers<void>();
    const key = keyFor(async (wf) => {
      const slow = hang(wf, "slow");
      await Promise.race([slow, wf.step("fast", () => 1)]);
      await wf.sleep("replay", 0);
      stranded.resolve();
      return slow;
    });
    const run = await node.startWorkflow(Hasty.topic, Hasty, { key });
    await stranded.promise;
    await run.cancel({ force: true });
    await node.settle();
    assert.equal(await run.status(), "cancelled");
  });

  test("the inner steps of a sibling never pause the retry of a step that a failure held back", async () => {
    const calls: string[] = [];
    const failed = Promise.withResolvers<void>();
    const run = await start(async (wf) => {
      const flaky = () => {
        if (calls.push("flaky") > 1) return;
        failed.resolve();
        throw new Error("down");
      };
      const outer = async () => {
        await until(() => calls.includes("first"));
        await sleep(20);
        await wf.step("inner", () => calls.push("inner"));
      };
      const branch = async () => {
        await wf.step("first", () =>
          failed.promise.then(() => sleep(300)).then(() => calls.push("first")),
        );
        await wf.step("second", () => calls.push("second"));
      };
      await Promise.all([wf.step("outer", outer), branch(), wf.step("flaky", flaky)]);
      return "done";
    });
    await node.advance("1m");
    assert.equal(await run.status(), "completed");
    assert.deepEqual(calls.sort(), ["first", "flaky", "flaky", "inner", "second"]);
  });

  test("a timer around a step never runs both branches, even through a helper", async () => {
    const branches: string[] = [];
    const run = await start(async (wf) => {
      const helper = async () => await wf.step("slow", () => sleep(300, "step"));
      const branch = await Promise.race([helper(), sleep(50, "timer")]);
      await wf.step(branch, () => branches.push(branch));
      await wf.sleep("replay", 0);
      return branch;
    });
    await node.advance("1s");
    assert.deepEqual([await run.result(), branches], ["step", ["step"]]);
    assert.match(logger.text, /in a race with a timer.*use the step's timeout option/);
  });

  test("a timer around a helper does not fail a run whose step succeeds", async () => {
    const run = await start(async (wf) => {
      const timer = Promise.withResolvers<never>();
      const slow = async () => {
        await nextTurn();
        timer.reject(new Fatal("too slow"));
        return nextTurn("step");
      };
      return Promise.race([wf.step("slow", slow).then((value) => value), timer.promise]);
    });
    await node.advance("1s");
    assert.equal(await run.result(), "step");
  });

  test("a timer around a wait pauses the run", async () => {
    const run = await start((wf) => Promise.race([wf.receive("ping", Ping), sleep(10)]));
    await assertPaused(run, /use the wait's timeout option, or wf.select/);
  });

  test("a race's renamed winner holds back the loser's branch", async () => {
    const booked: string[] = [];
    const version =
      (fast: string): Code =>
      async (wf) => {
        const steps = [wf.step(fast, () => "fast"), wf.step("slow", () => sleep(100, "slow"))];
        const winner = await Promise.race(steps);
        await wf.step(`book ${winner}`, () => booked.push(winner));
        await Promise.all(steps);
        codes.set(wf.key, version("renamed"));
        throw new Error("crash");
      };
    const run = await start(version("fast"), Hasty);
    await node.advance("1s");
    await assertPaused(run, /the new step \\"renamed\\" would run/);
    assert.deepEqual(booked, ["fast"]);
  });

  test("a step that has only failed does not run after its other name has", async () => {
    const names = ["charge card", "charge", "charge card"];
    const charges: string[] = [];
    const run = await start(async (wf) => {
      const name = names.length > 1 ? names.shift()! : names[0]!;
      await wf.step(name, () => (assert.ok(names.length === 1), charges.push(name)));
      throw new Error("crash");
    }, Hasty);
    await node.advance("1s");
    await assertPaused(run, /the new step \\"charge card\\" would run/);
    assert.deepEqual(charges, ["charge"]);
  });

  test("a step that fails after each of its inner steps does not pause", async () => {
    let nCalls = 0;
    const run = await start((wf) =>
      wf.step("outer", async () => {
        nCalls += 1;
        for (let n = 0; n < nCalls; n++) await wf.step(`part ${n}`, () => n);
        assert.ok(nCalls === 4);
      }),
    );
    await node.advance("10s");
    assert.equal(await run.result(), null);
  });

  test("a retry does not pause for the inner steps of an added step", async () => {
    let nAttempts = 0;
    const run = await start(async (wf) => {
      await wf.step("outer", () => wf.step("within", () => 1), { added: true });
      assert.ok(++nAttempts > 1);
      return wf.step("next", () => 2);
    });
    await node.advance("1s");
    assert.equal(await run.result(), 2);
  });

  test("a step's timeout extends its attempt", async () => {
    const run = await start(
      (wf) => wf.step("paid", () => sleep(1_500, 1), { timeout: "1m" }),
      Hasty,
    );
    assert.deepEqual([await run.result(), node.stepCalls("paid")], [1, 1]);
    assert.doesNotMatch(logger.text, /after its timeout/);
  });
});

suite("select", () => {
  test("it records its winner, and a losing sleep keeps its deadline", async () => {
    const run = await start(async (wf) => {
      const deadline = wf.sleep("deadline", "1h");
      const texts = [];
      for (let n = 0; n < 5; n++) {
        const first = await wf.select(`round ${n}`, { ping: wf.receive(`${n}`, Ping), deadline });
        if (first.name === "deadline") break;
        texts.push(first.value.data.text);
      }
      await deadline;
      return [texts, (await wf.receive("late", Ping)).data.text];
    });
    for (const text of "abc") {
      await run.signal(Ping, { key: run.key, text });
      await node.advance("35m");
    }
    assert.deepEqual(await run.result(), [["a", "b"], "c"]);
  });

  test("a losing ask is sent once, continues, and can be awaited or cancelled", async () => {
    let nChildren = 0;
    const child: Code = (wf) => wf.step("count", () => ++nChildren).then(() => nap(wf));
    const [kept, dropped] = [keyFor(child), keyFor(child)];
    const run = await start(async (wf) => {
      const a = wf.ask("a", races, Start, { key: kept });
      const b = wf.ask("b", races, Start, { key: dropped });
      await wf.select("ready", { a, b, none: wf.askAll("none", races, Start, []) });
      const first = await wf.select("first", { a, b, soon: wf.sleep("soon", "1m") });
      await b.cancel();
      const unsent = wf.ask("unsent", races, Start, { key: dropped });
      await unsent.cancel();
      await assert.rejects(unsent, { outcome: "cancelled" });
      const failure = await b.catch((error) => error instanceof AskFailed && error.outcome);
      return [first.name, failure, await a];
    });
    await node.advance("2h");
    assert.deepEqual([await run.result(), nChildren], [["soon", "cancelled", "rested"], 2]);
  });

  test("an ask that is cancelled before it begins is never sent", async () => {
    let nChildren = 0;
    const key = keyFor(async () => ++nChildren);
    const run = await start(async (wf) => {
      const ask = (name: string) => wf.ask(name, races, Start, { key });
      const [a, b, c, d] = [ask("a"), ask("b"), ask("c"), ask("d")];
      const cancelling = a.cancel();
      await assert.rejects(a, { outcome: "cancelled" });
      for (const one of [cancelling, b.cancel(), c.cancel(), d.cancel()]) await one;
      const first = await wf.select("s", { none: wf.askAll("none", races, Start, []), b });
      await assert.rejects(wf.join(c, wf.sleep("replay", 0)), { outcome: "cancelled" });
      return first.name;
    });
    assert.deepEqual([await run.result(), nChildren], ["none", 0]);
  });

  test("a long backlog of signals still beats a later branch that is ready", async () => {
    const run = await start(async (wf) => {
      const deadline = wf.sleep("deadline", "1h");
      await deadline;
      for (let n = 0; ; n++) {
        const first = await wf.select(`round ${n}`, { ping: wf.receive(`${n}`, Ping), deadline });
        if (first.name === "deadline") return n;
      }
    });
    await node.publishAll(Ping, Array(40).fill({ key: run.key }));
    await node.advance("1h");
    assert.equal(await run.result(), 40);
  });

  test("cancelling an ask that has timed out pauses the run", async () => {
    const key = keyFor(nap);
    const run = await start(async (wf) => {
      const ask = wf.ask("ask", races, Start, { key }, { timeout: "1m" });
      await ask.catch(() => ask.cancel());
    });
    await node.advance("2m");
    await assertPaused(run, /race it against a sleep in wf.select/);
  });

  test("the first successful step wins, and the losers are interrupted", async () => {
    const run = await start(async (wf) => {
      const first = await wf.select("quote", {
        broken: wf.step("broken", refuse),
        endless: hang(wf, "endless"),
        good: wf.step("good", () => sleep(50, 7)),
      });
      const none = await wf
        .select("none", { y: wf.step("y", refuse), x: wf.step("x", refuse) })
        .catch((error) => error.step);
      await wf.sleep("replay", 0);
      return [first, none];
    });
    assert.deepEqual(await run.result(), [{ name: "good", value: 7 }, "y"]);
    assert.equal(node.stepCalls("endless"), 1);
  });

  test("a new step between two selects that share a branch pauses the run", async () => {
    const version =
      (between: Code): Code =>
      async (wf) => {
        const deadline = wf.sleep("deadline", "1h");
        await wf.select("first", { deadline, soon: wf.sleep("soon", 0) });
        await between(wf, "");
        await wf.select("second", { deadline, ping: wf.receive("ping", Ping) });
      };
    const run = await start(version(async () => {}));
    codes.set(
      run.key,
      version((wf) => wf.step("between", () => 1)),
    );
    await run.signal(Ping, { key: run.key });
    await assertPaused(run, /the new step \\"between\\" would run/);
  });

  test("removing the winner pauses the run", async () => {
    const run = await start((wf) => wf.select("s", { a: wf.sleep("a", 0) }).then(() => nap(wf)));
    codes.set(run.key, (wf) => wf.select("s", { b: wf.sleep("b", 0) }).then(() => nap(wf)));
    await node.advance("1h");
    await assertPaused(run, /was won by \\"a\\"/);
  });

  const mistakes: [Code, RegExp][] = [
    [(wf) => wf.select("s", { a: wf.step("a", () => 1), b: wf.sleep("b", 0) }), /step's timeout/],
    [(wf) => wf.select("s", { a: nap(wf) }), /no step, sleep, receive or ask/],
    [(wf) => wf.select("s", {}), /needs 1 to 64/],
    [(wf) => wf.join(...Array.from({ length: 65 }, (_, n) => wf.sleep(`${n}`, 0))), /65 branches/],
    [async (wf) => void wf.select("s", { a: wf.sleep("a", 0) }), /missing await/],
  ];
  for (const [code, reason] of mistakes)
    test(`a mistake pauses the run: ${reason.source}`, async () =>
      assertPaused(await start(code), reason));
});

suite("join", () => {
  test("it runs the steps first, and returns all values", async () => {
    const key = keyFor(nap);
    const run = await start(async (wf) => {
      const [, ping, ...rest] = await wf.join(
        wf.sleep("sleep", "2h"),
        wf.receive("ping", Ping),
        wf.ask("ask", races, Start, { key }),
        wf.step("step", () => 1),
      );
      return [ping.data.text, ...rest];
    });
    await run.signal(Ping, { key: run.key, text: "ping" });
    await node.advance("90m");
    assert.equal(await run.status(), "waiting");
    await node.advance("31m");
    assert.deepEqual(await run.result(), ["ping", "rested", 1]);
  });

  test("it waits for every branch, and then raises the first listed failure", async () => {
    const key = keyFor((wf) => nap(wf).then(refuse));
    const run = await start((wf) =>
      wf.join(wf.ask("ask", races, Start, { key }), wf.step("step", refuse)).catch((e) => e.step),
    );
    await node.advance("1h");
    assert.equal(await run.result(), "ask");
  });
});

for (const kind of ["select", "join"] as const) {
  test(`a cancelled ${kind} raises once, after its child has compensated`, async () => {
    const calls: string[] = [];
    const undoing =
      (code: Code, name: string): Code =>
      (wf) =>
        code(wf, "").catch(async (error) => {
          assert.ok(error instanceof StepCancelled);
          await wf.sleep("cool off", name === "child" ? "1m" : 0);
          await wf.step("undo", () => calls.push(name));
          throw error;
        });
    const key = keyFor(undoing(nap, "child"));
    const parent: Code = (wf) => {
      const [ask, ping] = [wf.ask("ask", races, Start, { key }), wf.receive("ping", Ping)];
      return kind === "join" ? wf.join(ask, ping) : wf.select("s", { ask, ping });
    };
    const run = await start(undoing(parent, "parent"));
    await run.cancel();
    await node.advance("2m");
    assert.deepEqual([await run.status(), calls], ["cancelled", ["child", "parent"]]);
  });
}

suite("signals and IDs", () => {
  test("a cancellation does not overtake a long backlog of signals", async (t) => {
    const scripted = await ScriptedNode.listen(t);
    scripted.start(
      service("drain").workflow(Start, { receives: [Ping] }, async (_, wf) => {
        for (let n = 0; ; n++) await wf.receive(`${n}`, Ping);
      }),
    );
    const { topic, type } = Start;
    const data = { key: "a" };
    const signal = { type: Ping.type, data, sent_ms: 0 };
    const signals = Array.from({ length: 33 }, (_, n) => ({ ...signal, place: `${n}` }));
    const run = { run: "r", workflow: type, input: data, key_prefix: "p", now_ms: 1 };
    const activation = { ...run, cancelling: true, records: [], signals };
    scripted.grant(add("a", 1, { topic, type, data, activation }));
    await scripted.settled();
    const wait = { name: "32", kind: "receive", types: [Ping.type], ready: true };
    assert.deepEqual(scripted.outcomes[0].turn.wait, wait);
  });

  test("an early payment reaches its queued order, but only through a filter", async () => {
    const key = keyFor(async (wf, order) => {
      const where = order === "any" ? undefined : ({ text }: { text: string }) => text === order;
      return (await wf.receive("paid", Ping, { where, timeout: "1h" }))?.data.text ?? "unpaid";
    });
    const runs = [];
    for (const text of ["1", "any", "2"])
      runs.push(await node.startWorkflow(races, Start, { key, text }));
    for (const text of ["2", "1"]) await node.publish(Ping, { key, text });
    await node.advance("3h");
    assert.deepEqual(await Promise.all(runs.map((run) => run.result())), ["1", "unpaid", "2"]);
  });

  test("an event starts a run, or signals the open one", async () => {
    const run = await node.startWorkflow(races, Chat, { key: "chat", text: "hello" });
    await node.publish(Chat, { key: "chat", text: "again" });
    assert.deepEqual(await run.result(), ["hello", "again"]);
  });

  test("each once accounts for its events", async () => {
    const run = await start(async (wf) => {
      await wf.once("two", (cx) => ["a", "b"].forEach((text) => cx.emit(Noted, text)));
      await wf.emit("one", Noted, "c");
    });
    assert.deepEqual([await run.result(), await node.published(Noted)], [null, [..."abc"]]);
  });

  for (const [from, repeated] of [
    ["wrap", "wrap ship"],
    ["pack", "ship"],
  ]) {
    test(`a restart from "${from}" replays the kept steps inside a dropped one`, async () => {
      const calls: string[] = [];
      const run = await start(async (wf) => {
        const step = (name: string) => wf.step(name, () => calls.push(name));
        await step("book");
        await wf.step("pack", () => step("pick").then(() => step("wrap")));
        await step("ship");
      });
      const response = await fetch(`${node.url}/v1/services/races/run/restart`, {
        method: "POST",
        headers: { "content-type": "application/json" },
        body: JSON.stringify({ key: run.key, id: run.id, from }),
      });
      const { new_id } = (await response.json()) as { new_id: string };
      await node.workflowRun(races, Start, run.key, new_id).result();
      assert.equal(calls.join(" "), `book pick wrap ship ${repeated}`);
    });
  }

  test("the step beyond an event's limit is told to add a wait", async () => {
    const run = await start((wf) =>
      Promise.all(Array.from({ length: 1_001 }, (_, n) => wf.step(`${n}`, () => n))),
    );
    await assertPaused(run, /only 1000 steps; add a wait/);
  });
});
