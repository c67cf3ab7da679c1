// The library keeps the rules of steps, whatever a node answers and whatever a handler does with their errors.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { type TestContext, suite, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { type Cx, Fatal, type Policy, StepFailed, service } from "tidings";
import { testCx } from "tidings/testing";
import { z } from "zod";
import { StepRecords } from "../dist/step-records.js";
import { ScriptedNode, add, offsetOf, problem } from "./scripted-node.mts";
import { Add, until } from "./support.mts";

const sha256 = (text: string) => createHash("sha256").update(text).digest("hex");
const never = () => assert.fail("the call has run");
const swallow = () => {};

class Price {
  get cents() {
    return 19;
  }
}

function recorded(name: string, fields: object = {}) {
  return {
    name,
    state: "succeeded",
    result: 1,
    started_ms: 0,
    duration_ms: 0,
    attempt: 1,
    ...fields,
  };
}

async function running(t: TestContext, handle: (cx: Cx) => unknown, policy: Policy = {}) {
  const node = await ScriptedNode.listen(t);
  node.start(service("counter", policy).on(Add.withoutReply(), (_, cx) => handle(cx)));
  return node;
}

async function outcomeOf(node: ScriptedNode, fields: object = {}) {
  node.grant(add("a", 1, fields));
  await node.settled();
  return node.outcomes.at(-1);
}

suite("steps", () => {
  test("a step has the key and the input hash that all languages compute", async (t) => {
    const input = {
      "😀": [1.0, 1e21, -0],
      "\uff5e": 2n ** 63n,
      b: "é\n",
      10: null,
      9: new Date(0),
    };
    const node = await running(t, (cx) => cx.step("charge", (key) => key, { input }));
    assert.equal((await outcomeOf(node)).outcome, "ack");
    const [{ result, input_hash }] = node.steps[0]!;
    const canonical =
      '{"10":null,"9":"1970-01-01T00:00:00.000Z","b":"é\\n","\uff5e":9223372036854775808,"😀":[1,1e+21,0]}';
    assert.equal(input_hash, sha256(canonical).slice(0, 16));
    assert.equal(result, sha256("p0\ncharge").slice(0, 32));
  });

  test("a finished step lasts at least 1 ms, and ends after the previous one", async (t) => {
    const node = await running(t, async (cx) => {
      await Promise.all([..."abc"].map((name) => cx.step(name, () => 1)));
      await cx.step("outer", () => cx.step("inner", () => 1));
    });
    // An earlier attempt has run ahead of the clock, so no time passes between these steps.
    const ahead = Date.now() + 3_600_000;
    node.steps[0] = [recorded("earlier", { started_ms: ahead - 1, duration_ms: 1 })];
    await outcomeOf(node, { has_steps: true });
    const spans = node.steps[0].map(({ name, started_ms, duration_ms }) => [
      name,
      [started_ms - ahead, started_ms + duration_ms - ahead],
    ]);
    assert.deepEqual(Object.fromEntries(spans), {
      earlier: [-1, 0],
      a: [0, 1],
      b: [0, 2],
      c: [0, 3],
      inner: [3, 4],
      outer: [3, 5],
    });
  });

  test("so does a step that takes no time on the cluster's clock", (t) => {
    const records = new StepRecords({ key_prefix: "", steps: [], now_ms: 0 });
    t.mock.method(records, "nowMs", () => 7);
    assert.equal(records.takeEndMs(records.startMs()), 8);
  });

  test("a release has a duration only if its handler has begun", async (t) => {
    const node = await ScriptedNode.listen(t);
    const begun = Promise.withResolvers<void>();
    const jobs = service("counter").on(Add.withoutReply(), (_, cx) => {
      begun.resolve();
      return once(cx.signal, "abort").then(swallow);
    });
    node.start(jobs);
    node.grant(add("a", 1), add("a", 2));
    await begun.promise;
    node.notify("cancel", { service: "counter", token: node.tokens[0] });
    assert.deepEqual(await node.settled(), ["release", "release"]);
    assert.deepEqual(
      node.outcomes.map((outcome) => "duration_us" in outcome),
      [true, false],
    );
  });

  for (const place of ["steps", "journal"]) {
    test(`an abandoned step in the ${place} extends the attempt by its duration`, async (t) => {
      const node = await ScriptedNode.listen(t);
      const counter = service("counter", { timeout: "2s" }).workflow(Add, async (_, wf) => {
        // Only a timer that the library cannot see can have abandoned it.
        void wf.step("slow", never);
        await sleep(2_500, undefined, { signal: wf.signal });
        return 1;
      });
      node.start(counter);
      const slow = { name: "slow", state: "failed", abandoned: true, duration_ms: 600_000 };
      const records = place === "journal" ? [{ ...slow, kind: "step" }] : [];
      if (place === "steps") node.steps[0] = [recorded("slow", slow)];
      const run = { run: "r", workflow: Add.type, input: { key: "a", by: 1 }, key_prefix: "p" };
      const activation = { ...run, now_ms: 1, records, signals: [] };
      const { outcome } = await outcomeOf(node, { activation, has_steps: place === "steps" });
      assert.equal(outcome, "ack");
    });
  }

  test("a failure after a new record is the last one only if the handler has one attempt", async (t) => {
    async function stumble(cx: Cx) {
      await cx.step("charge", () => 1);
      throw new Error("once more");
    }
    for (const attempts of [1, 2]) {
      const node = await running(t, stumble, { retry: { attempts } });
      const { trace } = await outcomeOf(node, { is_last_attempt: true });
      assert.equal(trace !== undefined, attempts === 1);
    }
  });

  test("the first run and a replay get the same values, and unknown fields are not stored", async (t) => {
    const seen: unknown[] = [];
    const result = z.object({ at: z.coerce.date() });
    const node = await running(t, async (cx) => {
      const call = <T,>(value: T) => (cx.attempt === 1 ? value : never());
      seen.push([
        await cx.step("plain", () => call({ format() {}, no: undefined, big: 2n ** 60n })),
        await cx.step("typed", () => call({ at: new Date(0), secret: "x" }), { result }),
        await cx.step("void", () => call(undefined)),
        await cx.step("none", () => call(undefined), { result: z.string().optional() }),
      ]);
    });
    await outcomeOf(node);
    assert.deepEqual(node.steps[0]![1].result, { at: "1970-01-01T00:00:00.000Z" });
    node.grantAgain(0, add("a", 1, { attempt: 2, has_steps: true }));
    assert.deepEqual(await node.settled(), ["ack"]);
    const plain = { big: 2n ** 60n };
    assert.deepEqual(seen[0], [plain, { at: new Date(0) }, null, undefined]);
    // The scripted node rounds large integers.
    assert.deepEqual((seen[1] as unknown[]).slice(1), (seen[0] as unknown[]).slice(1));
    assert.equal(node.outcomes[0].unreached_steps, undefined);
  });

  test("the earlier events of a run are confirmed before the opening, and the later ones dropped", async (t) => {
    let stepped: number | undefined;
    const node = await running(t, (cx) => {
      if (cx.offset % 3 === 1) return cx.step("a", () => (stepped = cx.offset));
      assert.equal(cx.offset % 3, 0);
    });
    let nReports = 0;
    const areConfirmed: boolean[] = [];
    node.intercept = ({ path, body }) => {
      if (path.endsWith("/open"))
        areConfirmed.push(node.outcomes[offsetOf(body.token) - 1] !== undefined);
      return body.outcomes && ++nReports % 3 !== 0 && problem(429, "busy");
    };
    // On a slow machine, a run may give its second event back.
    for (let second = 1; stepped === undefined; second += 3) {
      node.grant(add("a", 1), add("a", 2), add("a", 3));
      await until(() => node.outcomes[second]);
    }
    assert.deepEqual([areConfirmed, node.outcomes[stepped + 1]], [[true], undefined]);
    // Only the last report of a run is lazy.
    assert.equal(node.requests.findLast(({ body }) => body.outcomes)!.head.lazy, true);
  });

  const broken: [RegExp, (cx: Cx) => Promise<unknown>][] = [
    [/used twice/, (cx) => cx.step("a", () => 1).then(() => cx.step("a", never))],
    [/has 0 bytes/, (cx) => cx.step("", never)],
    [/has 130 bytes/, (cx) => cx.step("é".repeat(65), never)],
    [/different input/, (cx) => cx.step("old", never, { input: 2 })],
    [/encode the input/, (cx) => cx.step("a", never, { input: NaN })],
    [/does not match its schema/, (cx) => cx.step("old", never, { result: z.string() })],
    [/invalid option: attempts is 0/, (cx) => cx.step("a", never, { attempts: 0 })],
    [/result.at: .*type of this Date/, (cx) => cx.step("a", (): any => ({ at: new Date() }))],
    [/result.cents would be lost/, (cx) => cx.step("a", () => new Price())],
    [/took effect.*NaN/, (cx) => cx.step("a", () => NaN)],
    [/took effect.*1048578 bytes/, (cx) => cx.step("a", () => "x".repeat(1 << 20))],
  ];
  for (const [error, handle] of broken) {
    test(`a broken rule counts although the handler swallows it: ${error.source}`, async (t) => {
      const node = await running(t, async (cx) => {
        await handle(cx).catch(swallow);
        await cx.step("next", () => 1).catch(swallow);
      });
      node.steps[0] = [recorded("old", { input_hash: sha256("1").slice(0, 16) })];
      const outcome = await outcomeOf(node);
      assert.equal(outcome.outcome, "unstorable");
      assert.match(outcome.error, error);
      assert.ok(node.steps[0].every(({ name }) => name !== "next"));
    });
  }

  test("a replay rejects a renamed field, but not an added or removed one", async () => {
    function replay(pay: object) {
      const cx = testCx({ steps: { pay } });
      const result = z.object({ cents: z.int().optional() });
      return cx.run(() => cx.step("pay", never, { result }));
    }
    assert.deepEqual([await replay({}), await replay({ cents: 5, fee: 1 })], [{}, { cents: 5 }]);
    await assert.rejects(replay({ total: 950 }), ({ cause }: Error) =>
      String(cause).includes("result.total would be lost"),
    );
  });

  test("the step beyond the limit does not run", async (t) => {
    const node = await running(t, (cx) =>
      Promise.all([cx.step("a", () => sleep(1)), cx.step("b", never)]),
    );
    node.steps[0] = Array.from({ length: 999 }, (_, index) => recorded(`old-${index}`));
    assert.match((await outcomeOf(node)).error, /"b" was not run.*only 1000 steps/);
  });

  for (const [status, outcome] of [
    [410, "release"],
    [507, "no_capacity"],
    [413, "unstorable"],
  ] as const) {
    test(`a refusal with ${status} is ${outcome}, and no outer step records a makeshift`, async (t) => {
      const node = await running(t, (cx) =>
        cx.step("outer", () => cx.step("inner", () => 1).catch(() => 0)).catch(swallow),
      );
      node.intercept = ({ body }) => body.step?.name === "inner" && problem(status, "no");
      assert.equal((await outcomeOf(node)).outcome, outcome);
      assert.equal(node.steps[0], undefined);
    });
  }

  test("a record is repeated without a leader, and the first record counts", async (t) => {
    const seen: number[] = [];
    const node = await running(t, async (cx) => seen.push(await cx.step("a", () => 2)));
    node.intercept = ({ body }) =>
      body.step && !node.steps[0] && (node.steps[0] = [recorded("a")]) && problem(503, "unknown");
    assert.equal((await outcomeOf(node)).outcome, "ack");
    assert.deepEqual(seen, [1]);
  });

  test("an opening repeats only the page that failed", async (t) => {
    const node = await running(t, (cx) => cx.step("e", never));
    node.steps[0] = [..."abcde"].map((name) => recorded(name));
    const pages: unknown[] = [];
    node.intercept = ({ path, body }) =>
      path.endsWith("/open") && pages.push(body.from_step) === 2 && problem(503, "no leader");
    assert.equal((await outcomeOf(node)).outcome, "ack");
    assert.deepEqual(pages, [undefined, 2, 2, 4]);
  });

  test("an outage until the timeout uses no attempt", async (t) => {
    const node = await running(t, (cx) => cx.step("a", never), { timeout: "1s" });
    node.intercept = ({ path }) => path.endsWith("/open") && problem(503, "no leader");
    assert.equal((await outcomeOf(node)).outcome, "unavailable");
  });

  test("only a fatal failure is final, and its trace has the line of the call", async (t) => {
    const node = await running(t, (cx) =>
      cx.step("a", function declineCard() {
        throw cx.offset === 0 ? new Error("busy") : new Fatal("declined");
      }),
    );
    assert.equal((await outcomeOf(node)).outcome, "retry");
    const { outcome, error, trace } = await outcomeOf(node);
    assert.deepEqual([outcome, error], ["step_failed", 'the step "a" failed: declined']);
    assert.match(trace, /Caused by: Fatal: declined\n.*declineCard/);
    assert.deepEqual([node.steps[0]![0].state, node.steps[1]![0].error], ["retrying", "declined"]);
  });

  test("an attempt ends after its running steps, and starts no later one", async (t) => {
    const node = await running(t, (cx) =>
      Promise.all([
        cx.step("slow", () => sleep(50, 1)).then(() => cx.step("late", never)),
        sleep(1).then(() => Promise.reject(new Error("busy"))),
      ]),
    );
    assert.equal((await outcomeOf(node)).error, "busy");
    assert.deepEqual(
      node.steps[0]!.map(({ name }) => name),
      ["slow"],
    );
    assert.match(node.logger.text, /"late" was not run/);
    assert.match(node.logger.text, /succeeded after its handler had ended.*slow/);
  });

  test("an ack names the unreached steps, but not those inside a replayed step", async (t) => {
    const node = await running(t, (cx) => cx.offset === 0 && cx.step("outer", never));
    node.steps[0] = [
      recorded("inner of an earlier attempt", { started_ms: -9 }),
      recorded("inner", { started_ms: 1, attempt: 2 }),
      recorded("outer", { duration_ms: 5, attempt: 2 }),
      recorded("inner of a step that recorded its start", { started_ms: 2, attempt: 2 }),
      recorded("renamed", { started_ms: 5, attempt: 2 }),
    ];
    assert.deepEqual((await outcomeOf(node, { has_steps: true })).unreached_steps, ["renamed"]);
    assert.deepEqual((await outcomeOf(node, { has_steps: true })).steps_unopened, true);
    assert.equal((await outcomeOf(node)).unreached_steps, undefined);
  });

  test("a stopping instance starts no step that it would interrupt", async (t) => {
    for (const duration_ms of [40_000, 10]) {
      const node = await ScriptedNode.listen(t);
      const stopping = Promise.withResolvers<void>();
      const trail: string[] = [];
      const jobs = service("counter").on(Add.withoutReply(), async (_, cx) => {
        const outer = cx.step("outer", async () => {
          trail.push("outer");
          await stopping.promise;
          await sleep(50);
          await cx.step("inner", () => trail.push("inner"));
        });
        await stopping.promise;
        await cx.step("earlier", never);
        await Promise.all([outer, cx.step("late", () => trail.push("late"))]);
      });
      const instance = node.start(jobs, { drainTimeout: "1m" });
      node.steps[0] = [recorded("earlier", { duration_ms })];
      node.grant(add("a", 1, { has_steps: true }));
      await until(() => trail[0]);
      const stopped = instance.stop();
      stopping.resolve();
      await stopped;
      const fits = duration_ms === 10;
      assert.deepEqual(await node.settled(), [fits ? "ack" : "release"]);
      assert.deepEqual(trail, fits ? ["outer", "late", "inner"] : ["outer", "inner"]);
      assert.ok(node.steps[0].some(({ name }) => name === "outer"));
      assert.doesNotMatch(node.logger.text, /failed|lost its event/);
    }
  });

  test("a timeout around a step that a stop holds back is no failure", async (t) => {
    const node = await ScriptedNode.listen(t);
    const stopping = Promise.withResolvers<void>();
    const timedOut = Promise.withResolvers<void>();
    let isRunning = false;
    const jobs = service("counter").on(Add.withoutReply(), async (_, cx) => {
      void cx.step("upload", () => {
        isRunning = true;
        return timedOut.promise;
      });
      await stopping.promise;
      await Promise.race([cx.step("mail", never), sleep(10)]);
      timedOut.resolve();
      throw new Fatal("no mail");
    });
    const instance = node.start(jobs, { drainTimeout: "1m" });
    node.steps[0] = [recorded("export", { duration_ms: 40_000 })];
    node.grant(add("a", 1, { has_steps: true }));
    await until(() => isRunning);
    const stopped = instance.stop();
    stopping.resolve();
    await stopped;
    assert.deepEqual(await node.settled(), ["release"]);
  });

  test("each cancellation through a handler's context spares its event", async (t) => {
    const node = await running(t, async (cx) => {
      await cx.cancelKey("other", "a");
      await cx.cancelEvent("other", "id", { topic: "counts" });
      await cx.client.cancelKey("other", "a");
      await cx.client.workflowRun("other", Add, "a", "id").cancel();
    });
    await outcomeOf(node);
    const cancellations = node.requests.filter(({ path }) => path.endsWith("/cancellations"));
    assert.deepEqual(
      cancellations.map(({ body }) => body.except),
      Array(4).fill({ topic: "counts", offset: 0 }),
    );
  });

  test("the hook of a batch has no steps", async (t) => {
    const node = await ScriptedNode.listen(t);
    const batches = service("counter").onBatch(Add.withoutReply(), () => {});
    node.start(batches.around((cx) => cx.step("a", never)));
    assert.match((await outcomeOf(node)).error, /batch handler cannot run steps/);
  });

  test("a test context replays its steps, and shows the new ones and the progress", async () => {
    const declined = new StepFailed("charge", "declined");
    const cx = testCx({ steps: { reserve: 7, charge: declined } });
    assert.equal(await cx.step("reserve", (): number => never()), 7);
    await assert.rejects(cx.step("charge", never), { name: "StepFailed", text: "declined" });
    await cx.step("mail", () => "sent");
    cx.progress(1, 2, "half");
    assert.deepEqual(cx.steps, { reserve: 7, charge: declined, mail: "sent" });
    assert.deepEqual(cx.lastProgress, { done: 1, total: 2, message: "half" });
  });
});
