// Steps and long jobs on the real binary. The tests of steps name what other systems do in the same situation.

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, suite, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import {
  Client,
  type Cx,
  Fatal,
  type Policy,
  StepFailed,
  type StepOptions,
  Unavailable,
  service,
  start,
} from "tidings";
import { type TestNode, testNode } from "tidings/testing";
import { Add, COUNT, recordingLogger, restartable, startBlocking, until } from "./support.mts";

const logger = recordingLogger();
const node = await testNode({ logger });
const crashing = await testNode({ logger, crashAfterEachStep: true });
after(() => Promise.all([node.stop(), crashing.stop()]));

const get = async (path: string): Promise<any> => (await fetch(node.url + path)).json();

/** Handles one event with a service of this name, and returns its dead letter if there is one. */
async function handleOne(on: TestNode, name: string, handle: (cx: Cx) => unknown, policy?: Policy) {
  const Own = Add.in(name).withoutReply();
  await on.start(service(name, policy).on(Own, (_, cx) => handle(cx)));
  await on.publish(Own, { key: "a", by: 1 });
  await on.advance("1m");
  return (await on.deadLetters(name))[0];
}

/** Fails the first attempt after `first`, and runs `second` in the retry, as after a deploy. */
function deployed(first: (cx: Cx) => Promise<unknown>, second: (cx: Cx) => Promise<unknown>) {
  let isDeployed = false;
  return async (cx: Cx) => {
    if (isDeployed) return second(cx);
    await first(cx);
    isDeployed = true;
    throw new Error("the old version stops");
  };
}

suite("steps", () => {
  const SILENT = "Restate 1.8.1, DBOS 3.9.0 and Temporal 1.38.0 return the old result in silence";

  test(`swapped calls keep their own results, where ${SILENT}`, async () => {
    const receipts: Record<string, string> = {};
    const charge =
      (...users: string[]) =>
      async (cx: Cx) => {
        for (const user of users) receipts[user] = await cx.step(`pay-${user}`, () => `of ${user}`);
      };
    await handleOne(node, "swap", deployed(charge("ann", "bob"), charge("bob", "ann")));
    assert.deepEqual(receipts, { ann: "of ann", bob: "of bob" });
    assert.deepEqual([node.stepCalls("pay-ann"), node.stepCalls("pay-bob")], [1, 1]);
  });

  test(`changed arguments and a repeated name make dead letters, where ${SILENT}`, async () => {
    const charge = (input: string) => (cx: Cx) => cx.step("charge", () => input, { input });
    const changed = await handleOne(node, "changed", deployed(charge("ann"), charge("bob")));
    assert.match(changed!.message, /"charge" was recorded with a different input/);
    assert.equal(changed!.steps![0]!.result, "ann");
    const twice = await handleOne(node, "twice", async (cx) => {
      for (const user of ["ann", "bob"]) await charge(user)(cx).catch(() => {});
    });
    assert.match(twice!.message, /"charge" is used twice/);
  });

  test("concurrent branches keep their results, which DBOS 3.9.0 and Restate's Python SDK 1.5.5 swap, and whose effects Restate's TypeScript SDK 1.17.2 repeats", async () => {
    const seen: string[][][] = [];
    const branches = (slow: string) => async (cx: Cx) => {
      const branch = async (name: string) => {
        if (name === slow) await sleep(30);
        return [
          await cx.step(`${name}1`, () => `${name}1`),
          await cx.step(`${name}2`, () => `${name}2`),
        ];
      };
      seen.push(await Promise.all([branch("a"), branch("b")]));
    };
    await handleOne(node, "branches", deployed(branches("a"), branches("b")));
    assert.deepEqual(seen.flat(2).join(" "), "a1 a2 b1 b2 a1 a2 b1 b2");
    for (const name of ["a1", "a2", "b1", "b2"]) assert.equal(node.stepCalls(name), 1);
  });

  test("a race keeps its winner, where DBOS 3.9.0 chooses another one on recovery", async () => {
    const winners: string[] = [];
    const race = (slow: string) => async (cx: Cx) => {
      const decided = Promise.withResolvers<void>();
      const quote = (name: string) =>
        cx.step(name, async () => (name === slow && (await decided.promise), name));
      winners.push(await cx.step("quote", () => Promise.race([quote("rail"), quote("road")])));
      decided.resolve();
    };
    await handleOne(node, "race", deployed(race("rail"), race("road")));
    assert.deepEqual(winners, ["road", "road"]);
  });

  test("a renamed step is reported and its event goes on, where Restate 1.8.1 retries with error 570 and DBOS 3.9.0 fails for good", async () => {
    const mail = (name: string) => (cx: Cx) => cx.step(name, () => "sent");
    assert.equal(await handleOne(node, "renamed", deployed(mail("mial"), mail("mail"))), undefined);
    assert.equal(node.stepCalls("mail"), 1);
    const report = /renamed has handled [^"]* without reaching 1 of its recorded steps/;
    await until(async () => report.test(JSON.stringify(await get("/v1/incidents"))));
  });

  test("a result that cannot be encoded makes a dead letter at once, where Restate 1.8.1 and DBOS 3.9.0 repeat the effect", async () => {
    const dead = await handleOne(node, "unencodable", (cx) => cx.step("ratio", () => 0 / 0));
    assert.match(dead!.message, /took effect.*JSON has no NaN/);
    assert.equal(node.stepCalls("ratio"), 1);
  });

  test("the first run gets the decoded copy too, as in Restate 1.8.1", async () => {
    const seen: unknown[] = [];
    const stamp = async (cx: Cx) =>
      seen.push(await cx.step("stamp", () => ({ n: 1, no: undefined })));
    await handleOne(node, "copy", deployed(stamp, stamp));
    assert.deepEqual(seen, Array(2).fill({ n: 1 }));
  });

  test("a failed step throws one class in both runs, where DBOS 3.9.0 replays a TypeError", async () => {
    class Declined extends Fatal {}
    const seen: unknown[] = [];
    const pay = (cx: Cx) =>
      cx
        .step("pay", () => Promise.reject(new Declined("no funds")))
        .catch((error) => seen.push([error.constructor, error.step, error.text, error.cause]));
    assert.equal(await handleOne(node, "declined", deployed(pay, pay)), undefined);
    assert.deepEqual(seen, Array(2).fill([StepFailed, "pay", "no funds", undefined]));
    assert.equal(node.stepCalls("pay"), 1);
  });

  test("a step that runs again before its record has the same key, where Restate 1.8.1 only runs it again", async () => {
    const keys: string[] = [];
    const book = (key: string) => (keys.push(key) === 1 ? Promise.reject(new Error("lost")) : 1);
    await handleOne(node, "keys", (cx) => cx.step("book", book));
    await handleOne(node, "other-keys", (cx) => cx.step("book", book));
    assert.deepEqual([keys.length, keys[0] === keys[1], keys[1] === keys[2]], [3, true, false]);
  });

  for (const transport of ["auto", "http"] as const) {
    test(`the largest results are replayed with the transport ${transport}`, async (t) => {
      process.env["TIDINGS_CLIENT__TRANSPORT"] = transport;
      t.after(() => delete process.env["TIDINGS_CLIENT__TRANSPORT"]);
      const own = await testNode({ logger });
      t.after(() => own.stop());
      const areIntact: boolean[] = [];
      async function scan(cx: Cx) {
        for (const name of "äöü") {
          const largest = name.repeat(2 ** 19 - 1);
          areIntact.push((await cx.step(name, () => largest)) === largest);
        }
      }
      assert.equal(await handleOne(own, "scans", deployed(scan, scan)), undefined);
      assert.deepEqual(areIntact, Array(6).fill(true));
      for (const name of "äöü") assert.equal(own.stepCalls(name), 1);
    });
  }

  test("with a crash after each step, each call runs once and the state changes once", async () => {
    let nAttempts = 0;
    const sums = service("sums", { ...COUNT, retry: { attempts: 1 } }).on(Add, async (add, cx) => {
      nAttempts += 1;
      for (const name of ["x", "y", "z"]) cx.state += await cx.step(name, () => add.by);
      return cx.state;
    });
    await crashing.publishAll(Add, [
      { key: "a", by: 1 },
      { key: "a", by: 10 },
    ]);
    await crashing.start(sums);
    assert.deepEqual([await crashing.state(sums, "a"), nAttempts], [33, 8]);
    assert.deepEqual(
      crashing.steps().map(({ name, nCalls, result }) => `${name} ${nCalls} ${result}`),
      ["x 1 1", "y 1 1", "z 1 1", "x 1 10", "y 1 10", "z 1 10"],
    );
  });
});

suite("outages", () => {
  async function shop(name: string, options: StepOptions) {
    const effects: string[] = [];
    const Own = Add.in(name).withoutReply();
    const saga = service(name).on(Own, async (_, cx) => {
      await cx.step("take", () => effects.push("charge"));
      try {
        await cx.step(name, () => effects.push("ship"), options);
      } catch (error) {
        await cx.step("refund", () => effects.push("refund"));
        throw error;
      }
    });
    await node.start(saga);
    await node.publish(Own, { key: "a", by: 1 });
    await node.advance("15m");
    return effects.join(", ");
  }

  test("with default options, a saga waits out ten minutes", async () => {
    node.failStep("patient", { during: "10m" });
    assert.equal(await shop("patient", {}), "charge, ship");
    assert.ok(node.stepCalls("patient") > 10);
  });

  test("a saga compensates only once its step's policy is exhausted", async () => {
    node.failStep("lucky", { times: 2 });
    assert.equal(await shop("lucky", { attempts: 3 }), "charge, ship");
    node.failStep("unlucky", { times: 3 });
    assert.equal(await shop("unlucky", { attempts: 3 }), "charge, refund");
    node.failStep("hurried", { during: "10m", error: new Unavailable("503") });
    assert.equal(await shop("hurried", { retryFor: "1m" }), "charge, refund");
  });
});

suite("long jobs", () => {
  /** A service whose jobs with a positive amount run until their signal is aborted. */
  async function startJobs(name: string) {
    const Own = Add.in(name);
    const started: Cx[] = [];
    const jobs = service(name, { ...COUNT, cancellable: true }).on(Own, async ({ by }, cx) => {
      started.push(cx);
      cx.state += by;
      cx.progress(3, 10, "rendering");
      if (by > 0) await cx.step("render", async () => void (await once(cx.signal, "abort")));
      return cx.state;
    });
    await node.start(jobs);
    return { Own, jobs, started };
  }

  test("a running job shows its progress, and its cancellation frees its key", async () => {
    const { Own, jobs, started } = await startJobs("renders");
    const job = await node.publish(Own, { key: "a", by: 5 });
    const running = async () => (await get("/v1/services/renders/work?state=running")).items[0];
    await until(async () => (await running())?.step === "render");
    assert.deepEqual((await running()).progress, { done: 3, total: 10, message: "rendering" });

    const cancelled = await node.cancelEvent(jobs, job);
    assert.deepEqual(cancelled, {
      outcome: "cancelling",
      count: 1,
      wasRunning: true,
      refused: 0,
      inOtherCells: 0,
      mayContinue: 0,
      isOutboxBehind: false,
    });
    assert.equal(await node.ask(jobs, Own, { key: "a", by: -1 }, { id: "next" }), -1);
    assert.equal(started[0]!.signal.reason.name, "AbortError");
    assert.equal((await node.cancelEvent(jobs, "next", { topic: job.topic })).outcome, "too_late");
    assert.deepEqual(await node.deadLetters(jobs), []);
  });

  test("the cancellation of a key reaches its waiting events, and their callers", async () => {
    const { Own, jobs, started } = await startJobs("exports");
    const nRenders = node.stepCalls("render");
    const asked = assert.rejects(node.ask(jobs, Own, { key: "a", by: 1 }), {
      outcome: "cancelled",
    });
    await until(() => node.stepCalls("render") > nRenders);
    await node.publish(Own, { key: "a", by: 2 });
    assert.equal((await node.cancelKey(jobs, "a")).count, 2);
    await asked;
    assert.equal(await node.state(jobs, "a"), undefined);
    // The running job returns once to compensate, and the waiting job never starts.
    const offsets = started.map(({ offset }) => offset);
    assert.deepEqual([offsets, node.stepCalls("render")], [[0, 0], nRenders + 1]);
  });

  test("a key can be given as a number", async () => {
    const { Own, jobs, started } = await startJobs("numbered");
    await node.publish(Own, { key: "7", by: 1 });
    await until(() => started.length === 1);
    assert.equal((await node.cancelKey(jobs, 7)).count, 1);
  });

  test("a dead letter has the trace of its last attempt, with the causes", async () => {
    function sendInvoice(cx: Cx) {
      throw new Error(`attempt ${cx.attempt}`, { cause: new RangeError("no such customer") });
    }
    const dead = await handleOne(node, "traces", sendInvoice, { retry: { attempts: 2 } });
    assert.match(dead!.trace!, /attempt 2\n.*sendInvoice.*Caused by: RangeError: no such/s);
  });

  for (const signal of ["SIGTERM", "SIGKILL"] as const)
    test(`a job and its steps outlast their node's restart after ${signal}`, async (t) => {
      const server = await restartable(t);
      const [calls, resumed] = [[] as string[], Promise.withResolvers<void>()];
      const options = { ...COUNT, timeout: "2m", retry: { attempts: 1 } } as const;
      const jobs = service("jobs", options).on(Add, async ({ by }, cx) => {
        calls.push("handler");
        await cx.step("before", () => calls.push("before"));
        await resumed.promise;
        await cx.step("after", () => calls.push("after"));
        return (cx.state += by);
      });
      const instance = start(jobs, { server: server.url, token: "test", logger, timeout: "1m" });
      try {
        await instance.whenReady();
        const job = await instance.client.publish(Add, { key: "a", by: 7 });
        await until(() => calls.includes("before"));
        await server.stop(signal);
        resumed.resolve();
        server.start();
        assert.equal(await instance.client.state(jobs, "a", { after: job }), 7);
        assert.deepEqual(calls, ["handler", "before", "after"]);
      } finally {
        await instance.stop();
        await server.stop();
      }
    });

  test(
    "a blocked event loop reclaims its job after a node crash",
    { skip: Boolean(process.env.QUICK_TESTS) },
    async (t) => {
      const server = await restartable(t);
      const client = new Client({ server: server.url, token: "test", logger, timeout: "1m" });
      const child = startBlocking(t, server, { BLOCKING_TIMEOUT: "5m" });
      let output = "";
      child.stdout.on("data", (text) => (output += text));
      const isRunning = () =>
        fetch(`${server.url}/v1/services/counter/work?state=running`)
          .then((response): any => response.json())
          .then(
            ({ items }) => items?.length === 1,
            () => false,
          );
      try {
        const job = await client.publish(Add, { key: "a", by: 1 });
        await until(() => output);
        await server.stop("SIGKILL");
        server.start();
        await until(isRunning, 200);
        child.stdin.end();
        await client.waitFor("counter", job);
        assert.equal(output, "started\n");
      } finally {
        await server.stop();
      }
    },
  );
});
