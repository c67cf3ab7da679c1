// Long jobs with a scripted node: progress, cancellation, gaps, fencing, and traces.

import assert from "node:assert/strict";
import { once } from "node:events";
import { type TestContext, suite, test } from "node:test";
import { Client, type Cx, Fatal, type InstanceOptions, service, start } from "tidings";
import { ScriptedNode, add, problem } from "./scripted-node.mts";
import { Add, Noted, until } from "./support.mts";

/** Starts the first of these events with a handler that ends when the test calls `finish`. */
async function job(t: TestContext, events = [add("a", 1)], options: InstanceOptions = {}) {
  const node = await ScriptedNode.listen(t);
  const calls: { cx: Cx; finish(): void }[] = [];
  const jobs = service("counter", { timeout: "10m" }).on(
    Add.withoutReply(),
    (_, cx) => new Promise<void>((finish) => calls.push({ cx, finish })),
  );
  const instance = node.start(jobs, { drainTimeout: 0, ...options });
  node.grant(...events);
  await until(() => calls[0]);
  return { node, instance, calls, ...calls[0]!, token: node.tokens[0]! };
}

function outcomesSent(node: ScriptedNode): string[] {
  return node.requests.flatMap(({ body }) => body.outcomes ?? []).map(({ outcome }) => outcome);
}

suite("long jobs", () => {
  test("a request for a lease has the priorities, the rates and the time to drain", async (t) => {
    const node = await ScriptedNode.listen(t);
    const limitPerKeyPrefix = { separator: "/", perHour: 5 };
    const jobs = service("counter", {
      priority: "low",
      limit: { perMinute: 10 },
      limitPerKeyPrefix,
    })
      .on(Add, () => 1, { priority: "high", cancellable: true })
      .on(Noted, () => {});
    await node.start(jobs, { drainTimeout: "20m" }).whenReady();
    const { client, plan } = node.requests.find(({ body }) => body.plan)!.body;
    assert.equal(client.drain_timeout_ms, 1_200_000);
    assert.deepEqual(plan.limit, { per_minute: 10 });
    assert.deepEqual(plan.limit_per_key_prefix, { separator: "/", per_hour: 5 });
    assert.deepEqual(plan.handlers, [
      { topic: "counts", type: "add.v1", priority: "high", cancellable: true },
      { topic: "notes", type: "noted.v1", priority: "low" },
    ]);
  });

  test("a heartbeat has the latest progress and the running step", async (t) => {
    const { node, cx, token, finish } = await job(t);
    const step = Promise.withResolvers<void>();
    cx.progress(1, 10);
    cx.progress(2, NaN, `${"x".repeat(255)}😀`);
    const rendered = cx.step("render", () => step.promise);
    const latest = () => node.heartbeats.at(-1)?.body.running[0];
    await until(() => latest()?.step);
    await until(() => latest().for_ms > 0);
    const { for_ms, step_started_ms, ...running } = latest();
    const progress = { done: 2, message: `${"x".repeat(255)}\ufffd` };
    assert.deepEqual(running, { token, progress, step: "render" });
    step.resolve();
    await rendered;
    assert.equal(step_started_ms, node.steps[0]![0].started_ms);
    finish();
    assert.deepEqual(await node.settled(), ["ack"]);
  });

  test("the progress of a batch is reported for each of its events", async (t) => {
    const node = await ScriptedNode.listen(t);
    const { promise, resolve: finish } = Promise.withResolvers<void>();
    const batches = service("counter").onBatch(Add.withoutReply(), (_, cx) => {
      cx.progress(1, 2);
      return promise;
    });
    node.start(batches);
    node.grant(add("a", 1), add("a", 2));
    const running = () => node.heartbeats.at(-1)?.body.running;
    await until(running);
    const progress = { done: 1, total: 2 };
    assert.deepEqual([running()[0].progress, running()[1].progress], [progress, progress]);
    finish();
    assert.deepEqual(await node.settled(), ["ack", "ack"]);
  });

  for (const way of ["notice", "response"]) {
    test(`a cancellation by a ${way} aborts the signal, and holds the key until the handler ends`, async (t) => {
      const { node, calls, cx, token, finish } = await job(t, [add("a", 1), add("a", 2)]);
      if (way === "notice") node.notify("cancel", { service: "counter", token });
      else node.intercept = ({ body }) => body.running && [200, { cancelled: [token] }];
      await until(() => node.overdue.includes(0));
      assert.equal(cx.signal.reason.message, "the event was cancelled");
      assert.equal(node.outcomes[0], undefined);
      finish();
      assert.deepEqual(await node.settled(), ["release", "release"]);
      assert.equal(calls.length, 1);
    });
  }

  test("a client and a handler cancel, and the handler spares its own event", async (t) => {
    const { node, cx } = await job(t);
    const answer = { outcome: "cancelled", cancelled: 2, was_running: true, refused: 1 };
    const bodies: unknown[] = [];
    node.intercept = ({ path, body }) =>
      path === "/v1/services/exports/cancellations" && bodies.push(body) > 0 && [200, answer];
    const client = new Client({ server: node.url });
    const published = { id: "x", topic: "t", offset: 7, isDuplicate: false };
    assert.deepEqual(await client.cancelEvent("exports", published), {
      outcome: "cancelled",
      count: 2,
      wasRunning: true,
      inOtherCells: 0,
      mayContinue: 0,
      isOutboxBehind: false,
      refused: 1,
    });
    await cx.cancelEvent("exports", "x", { topic: "t" });
    await cx.cancelKey({ name: "exports" }, "ann");
    const except = { topic: "counts", offset: 0 };
    assert.deepEqual(bodies, [
      { topic: "t", offset: 7 },
      { topic: "t", id: "x", except },
      { key: "ann", except },
    ]);
  });

  test("a handler cancels its own key only once the earlier events are committed", async (t) => {
    const { node, cx } = await job(t);
    node.intercept = ({ path }) =>
      path.endsWith("/cancellations") && [200, { outcome: "too_late", cancelled: 0 }];
    await cx.cancelKey("counter", "b");
    await cx.cancelKey("counter", "a");
    const ends = node.requests.map(({ path }) => path.split("/").at(-1)!);
    assert.deepEqual(
      ends.filter((end) => ["open", "cancellations"].includes(end)),
      ["cancellations", "open", "cancellations"],
    );
  });

  test("only a failure that no retry follows has a trace, and reaches the error tracker", async (t) => {
    const node = await ScriptedNode.listen(t);
    const thrown = [
      new Error("early"),
      new Error("last", { cause: new TypeError("root") }),
      new Fatal(`start${"é".repeat(20_000)}end`),
    ];
    const [tracked, logged]: [unknown[], unknown[]] = [[], []];
    const failing = service("counter").on(Add, (_, cx) => Promise.reject(thrown[cx.offset]));
    node.start(failing, {
      logger: { ...node.logger, error: ({ err }) => logged.push(err) },
      onError: (error, { eventId }) => {
        tracked.push(eventId, error);
        throw new Error("the tracker is down");
      },
    });
    node.grantApart(add("a", 1), add("b", 1, { is_last_attempt: true }), add("c", 1));
    assert.deepEqual(await node.settled(), ["retry", "retry", "dead_letter"]);
    const [early, last, long] = node.outcomes.map(({ trace }) => trace);
    assert.equal(early, undefined);
    assert.match(last, /^Error: last\n.*jobs\.test.*Caused by: TypeError: root\n.*jobs\.test/s);
    assert.match(long, /^Fatal: start.*left out.*end\n.*jobs\.test/s);
    assert.ok(Buffer.byteLength(long) <= 16 << 10);
    assert.deepEqual(tracked, ["e1", thrown[1], "e2", thrown[2]]);
    assert.deepEqual(logged, thrown.slice(1));
  });
});

// Each instance starts a thread. Too many at once would delay the first subscriptions beyond their timeouts.
suite("gaps and fencing", { concurrency: 3 }, () => {
  for (const [transport, status] of [
    ["auto", 502],
    ["http", 502],
    ["auto", 404],
  ] as const) {
    test(`a handler, its step and its outcome outlast gaps with ${status}: ${transport}`, async (t) => {
      const { node, calls, cx, token, finish } = await job(t, undefined, { transport });
      await cx.step("before", () => 1);
      let close = node.gap([status, "no backend"]);
      const during = cx.step("during", () => 2);
      const nHeartbeats = node.heartbeats.length;
      await until(() => node.heartbeats.length > nHeartbeats);
      await until(() => node.requests.some(({ body }) => body.step?.name === "during"));
      close();
      assert.equal(await during, 2);

      close = node.gap([status, "no backend"]);
      finish();
      await until(() => outcomesSent(node).length > 1);
      const nSubscriptions = node.subscriptions.length;
      await until(() => node.subscriptions.length > nSubscriptions);
      assert.deepEqual(node.subscriptions.at(-1)!.body.holding, [token]);
      close();
      assert.deepEqual(
        [await node.settled(), calls.length, cx.signal.aborted],
        [["ack"], 1, false],
      );
    });
  }

  for (const status of [401, 403, 410]) {
    test(`an outcome outlasts a proxy's ${status}`, async (t) => {
      const { node, instance, finish } = await job(t, undefined, { drainTimeout: "1m" });
      node.intercept = ({ body }) =>
        body.outcomes && outcomesSent(node).length < 3 && [status, "log in"];
      finish();
      await instance.stop();
      assert.deepEqual(outcomesSent(node), ["ack", "ack", "ack"]);
    });
  }

  for (const fault of ["drains", "dies", "hangs", "has no leader"]) {
    test(`a job moves to the next node if its node ${fault}`, async (t) => {
      const [next, node] = [await ScriptedNode.listen(t), await ScriptedNode.listen(t)];
      const [started, finished] = [Promise.withResolvers<void>(), Promise.withResolvers<number>()];
      const jobs = service("counter").on(Add, () => (started.resolve(), finished.promise));
      next.start(jobs, { server: [node.url, next.url] });
      node.grant(add("a", 1));
      await started.promise;
      if (fault === "drains") node.notify("draining");
      else if (fault === "dies") node.gap([502, ""]);
      else node.intercept = () => (fault === "hangs" ? "hang" : problem(503, "no leader"));
      await until(() => next.subscriptions[0]);
      const { holding, sequence } = next.subscriptions[0]!.body;
      assert.deepEqual(holding, node.tokens);
      assert.ok(sequence > node.subscriptions[0]!.body.sequence);
      finished.resolve(1);
      await until(() => next.outcomes[0]?.outcome === "ack");
    });
  }

  for (const way of ["heartbeat", "step", "subscription"]) {
    test(`a ${way} with a stale token interrupts only that handler`, async (t) => {
      const { node, calls, cx, token, finish } = await job(t, [
        add("a", 1),
        add("b", 1, { run: 1 }),
      ]);
      await until(() => calls[1]);
      node.intercept = ({ body }) => way !== "heartbeat" && body.running && [200, {}];
      node.stale.add(token);
      if (way === "step") void cx.step("late", () => assert.fail());
      if (way === "subscription") node.sockets.at(-1)!.terminate();
      await once(cx.signal, "abort");
      finish();
      await until(() => outcomesSent(node).includes("release"));
      calls[1]!.finish();
      await until(() => node.outcomes[1]?.outcome === "ack");
    });
  }

  test("a batch continues if only a key's later event is fenced", async (t) => {
    const [node, gate] = [await ScriptedNode.listen(t), Promise.withResolvers<void>()];
    node.start(service("counter").onBatch(Add.withoutReply(), () => gate.promise));
    node.grant(add("a", 1), add("a", 2));
    node.stale.add(node.tokens[1]!);
    await until(() => node.heartbeats.filter(({ socket }) => socket).length >= 2);
    gate.resolve();
    await until(() => node.outcomes[0]);
    assert.equal(node.outcomes[0].outcome, "ack");
  });

  test("an invalid heartbeat interrupts nothing", async (t) => {
    const { node, cx, finish } = await job(t);
    const statuses = [400, 413, 422];
    const nHeartbeats = node.heartbeats.length + statuses.length;
    node.intercept = ({ body }) =>
      body.running && statuses.length > 0 && problem(statuses.pop()!, "invalid");
    await until(() => node.heartbeats.length > nHeartbeats || cx.signal.aborted);
    finish();
    assert.deepEqual(await node.settled(), ["ack"]);
  });

  for (const status of [401, 403, 422]) {
    test(`a new subscription releases an outcome that was dropped after a ${status}`, async (t) => {
      const { node, finish } = await job(t);
      const nSubscriptions = node.subscriptions.length;
      node.intercept = ({ body }) => body.outcomes && problem(status, "rejected");
      finish();
      await until(() => node.subscriptions.length > nSubscriptions);
      assert.deepEqual(node.subscriptions.at(-1)!.body.holding, []);
    });
  }

  test("an overdue handler frees its worker again after a reconnect", async (t) => {
    const { node, token, finish } = await job(t);
    node.notify("cancel", { service: "counter", token });
    await until(() => node.overdue.length === 1);
    node.sockets.at(-1)!.terminate();
    await until(() => node.overdue.length >= 2);
    finish();
  });

  test("a stale token's outcome is dropped, and does not delay a stop", async (t) => {
    const { node, instance, token, finish } = await job(t, undefined, { drainTimeout: "1h" });
    node.stale.add(token);
    finish();
    await instance.stop();
    assert.deepEqual(outcomesSent(node), ["ack"]);
  });

  for (const subject of ["event", "key", "key in another topic"]) {
    test(`a redelivered ${subject} interrupts the old call, and does not run beside it`, async (t) => {
      const { node, calls, cx } = await job(t);
      if (subject === "event") {
        node.grantAgain(0, add("a", 1));
      } else {
        node.instance = "i2";
        node.grant(add("a", 2, subject === "key" ? {} : { topic: "other" }));
      }
      await until(() => node.outcomes.at(-1)?.outcome === "retry");
      assert.deepEqual([calls.length, cx.signal.aborted], [1, true]);
    });
  }

  test("a push for a replaced subscription is neither started nor held", async (t) => {
    const { node, calls, token } = await job(t);
    async function replace() {
      const old = node.subscriptions.at(-1)!;
      old.socket!.send(`{"id":${old.head.id},"status":200}\n{}`);
      await until(() => node.subscriptions.at(-1) !== old);
      return old;
    }
    node.push(await replace(), [add("b", 1, { token: "lost", offset: 9, attempt: 1 })]);
    await replace();
    assert.deepEqual([node.subscriptions.at(-1)!.body.holding, calls.length], [[token], 1]);
  });

  test("a push that is lost with its socket starts once after the reconnect", async (t) => {
    const { node, calls } = await job(t);
    node.sockets.at(-1)!.send = () => {};
    node.grant(add("b", 1));
    await until(() => calls[1]);
    for (const { finish } of calls) finish();
    assert.deepEqual([await node.settled(), calls.length], [["ack", "ack"], 2]);
  });

  test("a stopping instance stays subscribed without events until its last handler ends", async (t) => {
    const { node, instance, token, finish } = await job(t, undefined, { drainTimeout: "1m" });
    const stopped = instance.stop();
    await until(() => node.subscriptions.at(-1)!.body.max_events === 0);
    const { socket } = node.subscriptions.at(-1)!;
    socket!.terminate();
    await until(() => node.subscriptions.at(-1)!.socket !== socket);
    const { max_events, holding } = node.subscriptions.at(-1)!.body;
    assert.deepEqual([max_events, holding], [0, [token]]);
    finish();
    await stopped;
    assert.equal(node.outcomes[0].outcome, "ack");
  });

  test("a service takes no events while its read model catches up", async (t) => {
    const node = await ScriptedNode.listen(t);
    const prices = service("prices", { broadcast: true }).on(Noted, () => {});
    const instance = start(
      prices,
      service("counter").on(Add, () => 1),
      { server: node.url, logger: node.logger },
    );
    const latest = (name: string) =>
      node.subscriptions.findLast(({ head }) => head.service === name)!;
    try {
      await instance.whenReady();
      for (const isCatchingUp of [true, false]) {
        node.isCatchingUp = isCatchingUp;
        node.push(latest("prices"));
        await until(() => (latest("counter").body.max_events === 0) === isCatchingUp);
      }
    } finally {
      await instance.stop();
    }
  });
});
