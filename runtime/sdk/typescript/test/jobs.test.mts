// Long jobs with a scripted node: progress, cancellation, the hand-over of leases, and traces.

import assert from "node:assert/strict";
import { type TestContext, suite, test } from "node:test";
import { Client, type Cx, Fatal, type InstanceOptions, service } from "tidings";
import { ScriptedNode, add, problem } from "./scripted-node.mts";
import { Add, Noted, until } from "./support.mts";

const HANDED_OVER = problem(409, "the lease was handed over", "T0319");
const RESUMED = add("a", 1, { is_resumed: true });

/** Starts the first of these events with a handler that ends when the test calls `finish`. */
async function job(t: TestContext, events = [add("a", 1)], options: InstanceOptions = {}) {
  const node = await ScriptedNode.listen(t);
  const calls: { cx: Cx; finish(): void }[] = [];
  const jobs = service("counter").on(
    Add.withoutReply(),
    (_, cx) => new Promise<void>((finish) => calls.push({ cx, finish })),
  );
  const instance = node.start(jobs, { drainTimeout: 0, ...options });
  node.grant(...events);
  await until(() => calls[0]);
  const lease = node.leaseOf[0]!;
  const refuse = (response = HANDED_OVER) => {
    const refused = new Set([lease]);
    node.intercept = ({ path }) => refused.has(path.split("/")[3]!) && response;
    return refused;
  };
  const handedOver = (n = 1) =>
    until(() => node.logger.text.match(/handed a lease over/g)?.length === n);
  return { node, instance, calls, ...calls[0]!, lease, refuse, handedOver };
}

function reportsTo(node: ScriptedNode, lease: string | undefined) {
  return node.requests.filter(({ path }) => path === `/v1/leases/${lease}`).map(({ body }) => body);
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
    const { node, cx, lease, finish } = await job(t);
    const step = Promise.withResolvers<void>();
    cx.progress(1, 10);
    cx.progress(2, NaN, `${"x".repeat(255)}😀`);
    const rendered = cx.step("render", () => step.promise);
    const latest = () => reportsTo(node, lease).at(-1)?.running?.[0];
    await until(() => latest()?.step);
    const { for_ms, step_started_ms, ...running } = latest();
    const progress = { done: 2, message: `${"x".repeat(255)}\ufffd` };
    assert.deepEqual(running, { topic: "counts", offset: 0, progress, step: "render" });
    assert.ok(for_ms > 0);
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
    const running = () => reportsTo(node, node.leaseOf[0]!).at(-1)?.running;
    await until(running);
    const progress = { done: 1, total: 2 };
    assert.deepEqual([running()[0].progress, running()[1].progress], [progress, progress]);
    finish();
    assert.deepEqual(await node.settled(), ["ack", "ack"]);
  });

  for (const way of ["notice", "response"]) {
    test(`a cancellation by a ${way} aborts the signal, and holds the key until the handler ends`, async (t) => {
      const { node, calls, cx, lease, finish } = await job(t, [add("a", 1), add("a", 2)]);
      const place = { topic: "counts", offset: 0 };
      if (way === "notice") node.notify("cancel", { lease, ...place });
      else
        node.intercept = ({ body }) => body.outcomes?.length === 0 && [200, { cancelled: [place] }];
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

  test("a handler and its steps go on through two hand-overs", async (t) => {
    const { node, calls, cx, lease, finish, refuse, handedOver } = await job(t);
    await cx.step("before", () => 1);
    const refused = refuse();
    node.notify("handed_over", { lease, hold_ms: 55_000 });
    await handedOver();
    const during = cx.step("during", () => 2);
    node.grantAgain(0, RESUMED);
    assert.equal(await during, 2);
    await until(() => reportsTo(node, node.leaseOf[0]).at(-1)?.running?.length === 1);

    refused.add(node.leaseOf[0]!);
    const after = cx.step("after", () => 3);
    await handedOver(2);
    node.grantAgain(0, RESUMED);
    assert.equal(await after, 3);
    finish();
    assert.deepEqual(await node.settled(), ["ack"]);
    assert.deepEqual([calls.length, cx.signal.aborted], [1, false]);
    assert.equal(node.requests.filter(({ path }) => path.endsWith("/open")).length, 1);
  });

  test("an outcome that met the hand-over goes to the new lease", async (t) => {
    const { node, calls, finish, refuse, handedOver } = await job(t);
    refuse();
    finish();
    await handedOver();
    node.grantAgain(0, RESUMED);
    assert.deepEqual([await node.settled(), calls.length], [["ack"], 1]);
  });

  test("a resumed event shows a hand-over that no message has told", async (t) => {
    const { node, calls, finish, refuse, handedOver } = await job(t);
    refuse(problem(503, "the node is down"));
    node.grantAgain(0, RESUMED);
    await handedOver();
    finish();
    assert.deepEqual([await node.settled(), calls.length], [["ack"], 1]);
  });

  for (const way of ["notice", "response"]) {
    test(`after a ${way} that the node drains, a lost lease counts as handed over`, async (t) => {
      const { node, cx, lease, refuse, handedOver } = await job(t);
      if (way === "notice") node.notify("draining");
      else node.intercept = ({ body }) => body.outcomes && [200, { is_draining: true }];
      const nReports = reportsTo(node, lease).length;
      await until(() => reportsTo(node, lease).length > nReports);
      refuse(problem(410, "no such lease"));
      await handedOver();
      assert.equal(cx.signal.aborted, false);
    });
  }

  test("the same event without is_resumed cancels the old call, and does not run beside it", async (t) => {
    const { node, calls, cx, refuse, handedOver } = await job(t);
    refuse();
    await handedOver();
    node.grantAgain(0, add("a", 1));
    assert.deepEqual(await node.settled(), ["retry"]);
    assert.deepEqual([calls.length, cx.signal.aborted], [1, true]);
  });

  test("an event that comes again before its lease is known to be lost cancels the old call", async (t) => {
    const { node, calls, cx } = await job(t);
    node.grantAgain(0, add("a", 1));
    assert.deepEqual(await node.settled(), ["retry"]);
    assert.deepEqual([calls.length, cx.signal.aborted], [1, true]);
  });

  test("a handler that no lease resumes is cancelled when its hold has passed", async (t) => {
    const { node, cx, lease } = await job(t);
    node.notify("handed_over", { lease, hold_ms: 100 });
    await until(() => cx.signal.aborted);
    assert.match(cx.signal.reason.message, /no node has resumed/);
  });

  test("a held event is cancelled, and released when its handler has ended", async (t) => {
    const { node, cx, lease, finish } = await job(t);
    const answer = { instance: "i1", service: "counter", now_ms: Date.now(), events: [] };
    node.intercept = ({ body }) =>
      body.held?.length > 0 && [200, { ...answer, cancelled: body.held }];
    node.notify("handed_over", { lease, hold_ms: 55_000 });
    await until(() => cx.signal.aborted);
    assert.equal(cx.signal.reason.message, "the event was cancelled");
    const released = () => node.requests.flatMap(({ body }) => body.released ?? []);
    const nRequests = node.requests.length;
    await until(() => node.requests.length > nRequests + 1);
    assert.deepEqual(released(), []);
    finish();
    await until(() => released().length > 0);
    assert.deepEqual(released(), [{ topic: "counts", offset: 0 }]);
  });

  test("a resumed event can be cancelled", async (t) => {
    const { node, cx, lease, finish, refuse, handedOver } = await job(t);
    refuse();
    await handedOver();
    node.grantAgain(0, RESUMED);
    await until(() => node.leaseOf[0] !== lease);
    node.notify("cancel", { lease: node.leaseOf[0], topic: "counts", offset: 0 });
    await until(() => cx.signal.aborted);
    finish();
    assert.deepEqual(await node.settled(), ["release"]);
  });

  test("a stopping instance asks only for resumed events, and leaves after its last handler", async (t) => {
    const { node, instance, finish, refuse } = await job(t, undefined, { drainTimeout: "1m" });
    const stopped = instance.stop();
    refuse();
    await until(() => node.requests.some(({ body }) => body.only_resumed));
    finish();
    node.grantAgain(0, RESUMED);
    await stopped;
    assert.equal(node.outcomes[0].outcome, "ack");
    assert.deepEqual(node.requests.at(-1)!.body, { state: "stopped" });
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
