// Handler code sees only recorded step outcomes, and a step cannot change what commits with the ack.

import assert from "node:assert/strict";
import { once } from "node:events";
import { type TestContext, suite, test } from "node:test";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import {
  type Cx,
  Fatal,
  type Policy,
  RetryIn,
  Skip,
  type StateCx,
  StepCancelled,
  StepFailed,
  type StepOptions,
  Unavailable,
  map,
  service,
} from "tidings";
import { testCx } from "tidings/testing";
import { z } from "zod";
import { afterFailure, policyOf, prevailing, resume } from "../dist/step-policy.js";
import { ScriptedNode, add, problem } from "./scripted-node.mts";
import { Add, COUNT, Noted, until } from "./support.mts";

const Open = map("open", { value: z.int() });
const BUSY = new Error("503");
const busy = () => Promise.reject(BUSY);
const declined = () => Promise.reject(new Fatal("declined"));
const hang = async (cx: Cx) => void (await once(cx.signal, "abort"), cx.signal.throwIfAborted());

/** Charges, runs `ship`, and refunds after any error. */
async function saga(
  t: TestContext,
  ship: (cx: StateCx<number>) => Promise<unknown>,
  policy: Policy = {},
) {
  const node = await ScriptedNode.listen(t);
  const caught: unknown[] = [];
  const shop = service("counter", { ...COUNT, ...policy }).on(Add.withoutReply(), async (_, cx) => {
    await cx.step("charge", () => 1);
    try {
      await ship(cx);
    } catch (error) {
      caught.push(error);
      await cx.step("refund", () => 1);
      throw error;
    }
  });
  const instance = node.start(shop, { drainTimeout: 0 });
  async function attempt(fields: object = {}) {
    node.grantAgain(0, add("a", 1, fields));
    await until(() => node.outcomes[0]);
    return node.outcomes[0];
  }
  const journal = () =>
    (node.steps[0] ?? [])
      .map(({ name, state }) => `${name} ${state}`)
      .slice(1)
      .join(", ");
  return { node, instance, caught, attempt, journal };
}

suite("the retry policy of a step", () => {
  const retryOf = (options: StepOptions, error: Error, failures = 0, nowMs = 0, random = 1) => {
    const history = { calls: 9, failures, outcome_unknown: false, failing_since_ms: 0 };
    const { retry } = afterFailure(policyOf(options), history, error, nowMs, random);
    return retry ? `${retry.outcome} ${retry.delayMs ?? "-"}` : "final";
  };

  test("the error and the limits decide the retry", () => {
    assert.equal(retryOf({}, BUSY, 999), "retry -");
    assert.equal(retryOf({}, new Fatal()), "final");
    assert.equal(retryOf({ backoff: { first: "2s" } }, BUSY, 1), "retry 4000");
    assert.equal(retryOf({ attempts: 3 }, BUSY, 1, 0, 0), "step_retry 1000");
    assert.equal(retryOf({ attempts: 3 }, BUSY, 2), "final");
    assert.equal(retryOf({ attempts: 1 }, new Unavailable()), "unavailable -");
    assert.equal(retryOf({ attempts: 1 }, new RetryIn("5s")), "retry 5000");
    assert.equal(retryOf({ retryFor: "1h" }, BUSY, 5_000), "step_retry 60000");
    assert.equal(retryOf({ retryFor: "3s" }, new RetryIn("5s"), 0, 1_000), "step_retry 2000");
    assert.equal(retryOf({ retryFor: "3s" }, new Unavailable(), 0, 3_000), "final");
  });

  test("a deploy and a crash both use an attempt, but only a crash uses the time", () => {
    const record = {
      name: "a",
      state: "running",
      attempt: 1,
      started_ms: 0,
      duration_ms: 0,
    } as const;
    for (const attempt of [1, 2]) {
      assert.ok(resume(policyOf({ attempts: 1 }), record, attempt, 0).isOutOfAttempts);
      const { history, isOutOfAttempts } = resume(policyOf({ attempts: 2 }), record, attempt, 0);
      assert.deepEqual(
        [isOutOfAttempts, history.failures, history.outcome_unknown],
        [false, 1, true],
      );
      const failing = { ...record, failing_since_ms: 0 };
      const { isOutOfTime } = resume(policyOf({ retryFor: 5 }), failing, attempt, 5);
      assert.equal(isOutOfTime, attempt === 2);
    }
  });

  test("a broken rule wins, then a failure without a delay, then the shortest delay", () => {
    const ranked = [
      { outcome: "unstorable", error: "" },
      { outcome: "unavailable", error: "" },
      { outcome: "retry", error: "", delayMs: 0 },
      { outcome: "step_retry", error: "", delayMs: 9 },
    ] as const;
    ranked.slice(1).forEach((loser, index) => {
      const winner = ranked[index]!;
      assert.deepEqual([prevailing(winner, loser), prevailing(loser, winner)], [winner, winner]);
    });
  });
});

suite("sagas", () => {
  for (const [error, outcome] of [
    [BUSY, "retry"],
    [new Unavailable("down"), "unavailable"],
    [new RetryIn(0), "retry"],
    [new Skip("old"), "skip"],
  ] as const) {
    test(`a call's ${error.name} never enters catch`, async (t) => {
      const { caught, attempt, journal } = await saga(t, (cx) =>
        cx.step("ship", () => cx.attempt > 1 || Promise.reject(error)),
      );
      assert.equal((await attempt()).outcome, outcome);
      assert.equal((await attempt({ attempt: 2 })).outcome, "ack");
      assert.deepEqual([caught, journal()], [[], "ship succeeded"]);
    });
  }

  test("a step waits out its backoff, and every attempt sees its final failure", async (t) => {
    const call = t.mock.fn(busy);
    const { node, caught, attempt, journal } = await saga(t, (cx) =>
      cx.step("ship", call, { attempts: 2, backoff: { first: "3d" } }),
    );
    for (const { outcome, error, delay_ms } of [await attempt(), await attempt()])
      assert.deepEqual([outcome, error, delay_ms], ["step_retry", "503", 86_400_000]);
    node.aheadMs = 3 * 86_400_000;
    for (const { outcome } of [await attempt(), await attempt()])
      assert.equal(outcome, "dead_letter");
    assert.deepEqual(caught, Array(2).fill(new StepFailed("ship", "503")));
    assert.deepEqual([call.mock.callCount(), journal()], [2, "ship failed, refund succeeded"]);
  });

  test("a deploy that interrupts a call never enters catch", async (t) => {
    let signal: AbortSignal | undefined;
    const { node, instance, caught } = await saga(t, (cx) =>
      cx.step("ship", () => ((signal = cx.signal), hang(cx))),
    );
    node.grant(add("a", 1));
    await until(() => signal);
    await instance.stop();
    await nextTurn();
    assert.deepEqual([signal!.aborted, caught], [true, []]);
  });

  test("the handler's timeout names the step, and counts against its attempts", async (t) => {
    const ship = (cx: Cx) => cx.step("ship", () => hang(cx), { attempts: 1 });
    const { caught, attempt } = await saga(t, ship, { timeout: "1s" });
    assert.match((await attempt()).error, /timeout of 1000 ms in the step "ship"$/);
    const { outcome, error } = await attempt({ attempt: 2 });
    assert.deepEqual([outcome, caught], ["unstorable", []]);
    assert.match(error, /"ship" was interrupted in its last attempt/);
  });

  test("a call that ignores the step's or the handler's timeout keeps its result", async (t) => {
    const ship = (cx: Cx) => cx.step("ship", () => sleep(700), { attempts: 1, timeout: 1 });
    for (const timeout of ["1m", "500ms"] as const) {
      const { attempt, journal } = await saga(t, ship, { timeout });
      assert.deepEqual([(await attempt()).outcome, journal()], ["ack", "ship succeeded"]);
    }
  });

  test("a step's timeout extends its handler's", async (t) => {
    const ship = async (cx: Cx) => {
      await cx.step("pack", () => sleep(700, 1, { signal: cx.signal }), { timeout: "1m" });
      await cx.step("ship", () => 1);
    };
    const { attempt } = await saga(t, ship, { timeout: "500ms" });
    assert.equal((await attempt()).outcome, "ack");
  });

  test("no step starts after the handler's timeout", async (t) => {
    const ship = async (cx: Cx) => {
      await cx.step("pack", () => sleep(700));
      await cx.step("ship", () => 1);
    };
    const { attempt, journal } = await saga(t, ship, { timeout: "500ms" });
    assert.deepEqual([(await attempt()).outcome, journal()], ["timeout", "pack succeeded"]);
    assert.equal((await attempt({ attempt: 2 })).outcome, "ack");
  });

  test("a call that returns at its signal has no result", async (t) => {
    const ship = (cx: Cx) => cx.step("ship", async () => void (await once(cx.signal, "abort")));
    const { attempt, journal } = await saga(t, ship, { timeout: "500ms" });
    assert.deepEqual([(await attempt()).outcome, journal()], ["timeout", ""]);
  });

  test("a step's timeout aborts its signal, and the compensation waits for the call", async (t) => {
    const ending = Promise.withResolvers<void>();
    const { node, caught, attempt, journal } = await saga(t, (cx) =>
      cx.step("ship", () => hang(cx).finally(() => ending.promise), { timeout: 1, attempts: 1 }),
    );
    const outcome = attempt();
    await until(() => node.heartbeats.length > 0 && journal().includes("failed"));
    assert.equal(caught.length, 0);
    ending.resolve();
    assert.match((await outcome).error, /"ship" exceeded its timeout of 1 ms/);
    assert.equal((caught[0] as StepFailed).outcomeUnknown, true);
  });

  test("a cancellation is thrown by the next attempt, whose compensation runs", async (t) => {
    let isShipping = false;
    const ship = (cx: Cx) => cx.step("ship", () => ((isShipping = true), hang(cx)));
    const { node, caught, attempt, journal } = await saga(t, ship, { cancellable: true });
    const first = attempt();
    await until(() => isShipping);
    assert.equal(node.requests.find(({ body }) => body.step)!.body.step.state, "running");
    node.notify("cancel", { service: "counter", token: node.tokens[0] });
    assert.deepEqual([(await first).outcome, caught], ["release", []]);
    node.isCancelling = true;
    assert.equal((await attempt()).outcome, "dead_letter");
    assert.deepEqual(
      [caught, journal()],
      [[new StepCancelled("ship")], "ship cancelled, refund succeeded"],
    );
    assert.doesNotMatch(node.logger.text, /attempt has failed/);
  });

  for (const [call, expected] of [
    [busy, "ship retrying, inner succeeded, mail succeeded"],
    [declined, "ship failed, inner succeeded, mail succeeded, next succeeded, refund succeeded"],
  ] as const) {
    test(`siblings finish first if a step is ${call.name}`, async (t) => {
      const { attempt, journal } = await saga(t, async (cx): Promise<unknown> => {
        const mail = cx.step("mail", async () => {
          await until(journal);
          await cx.step("inner", () => 1);
        });
        return Promise.all([cx.step("ship", call), mail.then(() => cx.step("next", () => 1))]);
      });
      await attempt();
      assert.equal(journal(), expected);
    });

    test(`steps that enclose or await a ${call.name} step do not hang`, async (t) => {
      const { attempt, journal } = await saga(t, (cx) => {
        const outer = cx.step("outer", () => cx.step("ship", call), { attempts: 1 });
        return cx.step("mail", async () => void (await outer));
      });
      await attempt();
      const failed = "outer failed, ship failed, mail failed, refund succeeded";
      assert.equal(journal(), call === busy ? "outer retrying, ship retrying" : failed);
    });
  }

  test("a final failure is not thrown while a sibling awaits its retry", async (t) => {
    const { caught, attempt } = await saga(t, (cx) =>
      Promise.all([cx.step("a", declined), cx.step("b", busy)]),
    );
    assert.deepEqual([(await attempt()).outcome, caught], ["retry", []]);
  });

  test("of two failures, every attempt catches the same one", async (t) => {
    const { caught, attempt, journal } = await saga(t, (cx): Promise<unknown> =>
      Promise.all([cx.step("a", () => until(journal).then(declined)), cx.step("b", declined)]),
    );
    await attempt();
    await attempt();
    assert.deepEqual(caught, Array(2).fill(new StepFailed("a", "declined")));
  });

  for (const reaction of ["compensates", "returns"]) {
    test(`a handler that ${reaction} after its own timeout is retried`, async (t) => {
      const { attempt, journal } = await saga(t, (cx) => {
        const timer = Promise.withResolvers<void>();
        const expire = reaction === "returns" ? timer.resolve : timer.reject;
        return Promise.race([cx.step("ship", () => (expire(), nextTurn())), timer.promise]);
      });
      const { outcome, error } = await attempt();
      assert.equal(outcome, "retry");
      assert.match(error, /"ship" was still running in a race/);
      assert.equal((await attempt({ attempt: 2 })).outcome, "ack");
      assert.equal(journal(), "ship succeeded");
    });
  }

  test("a timer's branch that first awaits another step is retried too", async (t) => {
    const branches: string[] = [];
    const { node, attempt } = await saga(t, async (cx) => {
      const timer = Promise.withResolvers<string>();
      let phase = "racing";
      const slow = cx.step("slow", async () => {
        await nextTurn();
        timer.resolve("timer");
        await until(() => phase === "branching");
        return "step";
      });
      const other = cx.step("other", () => until(() => phase === "decided"));
      const branch = await Promise.race([slow, timer.promise]);
      phase = "decided";
      await other;
      phase = "branching";
      await cx.step(branch, () => branches.push(branch));
    });
    assert.match((await attempt()).error, /"slow" was still running in a race/);
    assert.equal(node.steps[0]!.at(-1).name, "slow");
    assert.equal((await attempt({ attempt: 2 })).outcome, "ack");
    assert.deepEqual(branches, ["step"]);
  });

  test("a timer that beats the opening does not take another branch than the record", async (t) => {
    const node = await ScriptedNode.listen(t);
    const branches: unknown[] = [];
    const shop = service("counter").on(Add.withoutReply(), async (_, cx) => {
      const branch = await Promise.race([cx.step("ship", () => "step"), sleep(1, "timer")]);
      await cx.step(branch, () => branches.push(branch));
    });
    node.steps[0] = [{ name: "ship", state: "succeeded", started_ms: 0, duration_ms: 0 }];
    let nOpens = 0;
    node.intercept = ({ path }) => path.endsWith("/open") && ++nOpens === 1 && problem(503, "busy");
    node.start(shop);
    node.grant(add("a", 1, { has_steps: true }));
    assert.deepEqual([await node.settled(), branches], [["retry"], []]);
  });

  test("a retry gets concurrent results in the order in which they finished", async (t) => {
    const orders: string[] = [];
    const { attempt } = await saga(t, async (cx) => {
      let order = "";
      const quote = (name: string, after: string) =>
        cx.step(name, () => until(() => order === after)).then(() => (order += name));
      await Promise.all([quote("a", "cb"), quote("b", "c"), quote("c", "")]);
      orders.push(order);
    });
    for (const n of [1, 2]) await attempt({ attempt: n });
    assert.deepEqual(orders, ["cba", "cba"]);
  });

  test("a race keeps its winner, and its loser is aborted and never called again", async (t) => {
    const seen: unknown[] = [];
    const { node, attempt } = await saga(t, async (cx) => {
      const slow = cx.step("slow", () => hang(cx).finally(() => seen.push("aborted")));
      seen.push(await Promise.race([slow, cx.step("fast", () => "fast")]));
      await nextTurn();
      await cx.step("book", () => 1);
    });
    for (const n of [1, 2]) assert.equal((await attempt({ attempt: n })).outcome, "ack");
    assert.deepEqual(seen, ["fast", "aborted", "fast"]);
    assert.equal(node.steps[0]!.at(-1).abandoned, true);
  });

  test("steps that start together and win their races need no retry", async (t) => {
    const { attempt } = await saga(t, (cx) =>
      Promise.all(["a", "b"].map((name) => Promise.race([cx.step(name, () => 1), hang(cx)]))),
    );
    assert.equal((await attempt()).outcome, "ack");
  });

  test("a handler that does not await its steps is not acknowledged", async (t) => {
    const running = await saga(t, async (cx) =>
      ["a", "b"].forEach(async (name) => {
        await cx.step(`pack-${name}`, () => 1);
        await cx.step(`ship-${name}`, () => 1);
      }),
    );
    assert.equal((await running.attempt()).outcome, "unstorable");
    const failed = await saga(t, (cx): Promise<unknown> => {
      void cx.step("ship", declined);
      return cx.step("mail", () => until(failed.journal).then(() => nextTurn()));
    });
    assert.notEqual((await failed.attempt()).outcome, "ack");
  });

  test("a handler can return after catching one of two failures", async (t) => {
    const { attempt } = await saga(t, async (cx) => {
      try {
        for (const step of [cx.step("a", declined), cx.step("b", declined)]) await step;
      } catch {}
    });
    assert.equal((await attempt()).outcome, "ack");
  });

  test("a failed map read never enters catch", async (t) => {
    const { node, caught, attempt, journal } = await saga(t, (cx) => {
      const read = () => cx.map(Open).get("a");
      return cx.attempt === 1 ? read() : cx.step("ship", () => read().catch(() => 0));
    });
    node.intercept = ({ path }) => path.endsWith("/entries") && problem(409, "changed");
    const state = { version: 1, revision: "r", maps: { open: 1 } };
    for (const n of [1, 2])
      assert.equal((await attempt({ state, attempt: n })).outcome, "unavailable");
    assert.deepEqual([caught, journal()], [[], ""]);
  });

  test("a failed map read uses no attempt of its step", async (t) => {
    const { node, attempt } = await saga(t, (cx) =>
      cx.step("ship", () => cx.map(Open).get("a"), { attempts: 1 }),
    );
    node.intercept = ({ path }) => path.endsWith("/entries") && problem(409, "changed");
    const state = { version: 1, revision: "r", maps: { open: 1 } };
    assert.equal((await attempt({ state })).outcome, "unavailable");
    assert.equal((await attempt({ attempt: 2 })).outcome, "ack");
  });

  test("a hook can clean up after a suspension, but cannot acknowledge the event", async (t) => {
    const node = await ScriptedNode.listen(t);
    const seen: unknown[] = [];
    const shop = service("counter").on(Add.withoutReply(), (_, cx) => cx.step("ship", busy));
    node.start(
      shop.around((cx, next) => next().catch((error) => seen.push(error, cx.signal.aborted))),
    );
    node.grant(add("a", 1));
    assert.deepEqual([await node.settled(), seen], [["retry"], [BUSY, true]]);
  });
});

suite("inside a step", () => {
  type State = { items: number[] };
  const changes: Record<string, (cx: StateCx<State>, alias: State) => unknown> = {
    assignment: (cx) => (cx.state = { items: [] }),
    "late mutation": async (cx) => cx.state.items.push(await nextTurn(1)),
    "mutation through an alias": (_, alias) => alias.items.push(1),
    "late mutation through an alias": async (_, alias) => alias.items.push(await nextTurn(1)),
    deletion: (cx) => cx.deleteState(),
    "map write": (cx) => cx.map(Open).set("a", 1),
    "map removal": (cx) => cx.map(Open).delete("a"),
    timer: (cx) => cx.setTimer("remind", "1h"),
    expiry: (cx) => cx.expireIn("1h"),
    emit: (cx) => nextTurn().then(() => cx.emit(Noted, "a")),
    ask: (cx) => cx.ask("counter", Add, { key: "a", by: 1 }, "1h"),
  };
  for (const [name, change] of Object.entries(changes)) {
    test(`any ${name} is an error, even if the call swallows it`, async () => {
      const cx = testCx<State>({ state: { items: [] } });
      const { state } = cx;
      const call = async () => void (await change(cx, state));
      const handler = () => cx.step("pay", () => call().catch(() => {}));
      await assert.rejects(cx.run(handler), /cannot .* inside the step "pay"/);
      assert.deepEqual(cx.steps, {});
    });
  }

  test("concurrent steps cannot change the state either", async () => {
    const cx = testCx<State>({ state: { items: [1, 2] } });
    const pay = (n: number) =>
      cx.step(`pay-${n}`, async () => cx.state.items.push(await nextTurn(n)));
    await assert.rejects(
      cx.run(() => Promise.all(cx.state.items.map(pay))),
      /cannot change the state/,
    );
  });

  test("concurrent steps cannot change the items that they were given", async () => {
    const cx = testCx({ state: [{ isPaid: false }, { isPaid: false }] });
    const pay = (item: { isPaid: boolean }, n: number) =>
      cx.step(`pay-${n}`, async () => (item.isPaid = await nextTurn(true)));
    await assert.rejects(
      cx.run(() => Promise.all(cx.state.map(pay))),
      /cannot change the state/,
    );
    assert.deepEqual(cx.steps, {});
  });

  test("a call can read the state while concurrent handler code changes it", async () => {
    const cx = testCx<State>({ state: { items: [] }, steps: { 0: 0 } });
    const wait = (n: number) =>
      cx.step(String(n), () => until(() => cx.state.items.length === n).then(() => n));
    await cx.run(async () => {
      const { items } = cx.state;
      await Promise.all([0, 1, 2].map(async (n) => items.push(await wait(n))));
      await Promise.all([wait(4), nextTurn().then(() => cx.state.items.push(3))]);
    });
    assert.deepEqual(cx.state.items, [0, 1, 2, 3]);
  });
});
