// The library keeps its promises while nodes, proxies and handlers fail.

import assert from "node:assert/strict";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { suite, test } from "node:test";
import { Client, type Cx, Fatal, service } from "tidings";
import manifest from "../package.json" with { type: "json" };
import { ScriptedNode, add, problem } from "./scripted-node.mts";
import { Add, Noted, folder, startBlocking, until } from "./support.mts";

const idle = () => service("counter").on(Add.withoutReply(), () => {});

/** A service whose handler waits for its signal, and records the reason. */
function waiting(reasons: string[], timeout = 60_000) {
  return service("counter", { timeout }).on(Add.withoutReply(), async (_, { signal }) => {
    reasons.push("started");
    await once(signal, "abort");
    reasons.push(signal.reason.name);
  });
}

suite("faults", () => {
  test("a publish and a service pass a node that hangs and a proxy's 502", async (t) => {
    const [hanging, proxy, node] = await Promise.all([
      ScriptedNode.listen(t),
      ScriptedNode.listen(t),
      ScriptedNode.listen(t),
    ]);
    hanging.intercept = () => "hang";
    proxy.intercept = () => [502, "<h1>Bad Gateway</h1>"];
    const server = [hanging.url, proxy.url, `${node.url}/prefix/`];
    const instance = node.start(idle(), { server, program: "shop", timeout: "1m" });
    const { id } = await instance.client.publishRaw("notes", { type: "noted.v1", data: "a" });
    for (const { requests } of [hanging, proxy, node])
      assert.ok(requests.some(({ body }) => body.id === id));
    await instance.whenReady();
    assert.ok(node.requests.every(({ path }) => path.startsWith("/prefix/v1/")));
    assert.equal(
      node.requests[0]?.headers["user-agent"],
      `shop tidings-typescript/${manifest.version}`,
    );
  });

  test("a publish that may be stored says so, whatever its last answer was", async (t) => {
    const node = await ScriptedNode.listen(t);
    node.intercept = () => (node.requests.length === 1 ? [504, ""] : problem(403, "forbidden"));
    const published = new Client({ server: node.url }).publishRaw("notes", {
      type: "noted.v1",
      id: "a",
      data: 1,
    });
    await assert.rejects(published, { status: 403, retry: "unknown", eventIds: ["a"] });
  });

  test("a pending request is not published again, also after a failure of the node", async (t) => {
    const node = await ScriptedNode.listen(t);
    const paths: string[] = [];
    node.intercept = ({ path }) => {
      if (!path.includes("/events")) return false;
      paths.push(path.replace(/&wait_ms.*/, ""));
      if (paths.length === 3) return [502, ""];
      return [200, { offset: 7, outcome: paths.length < 4 ? "pending" : "replied", reply: 1 }];
    };
    const client = new Client({ server: node.url });
    assert.equal(await client.ask("counter", Add, { key: "a", by: 1 }, { id: "a" }), 1);
    const wait = "/v1/topics/counts/events/7/reply?reply_from=counter&id=a";
    assert.deepEqual(paths, ["/v1/topics/counts/events?reply_from=counter", wait, wait, wait]);
  });

  test("a refused wait for a reply is not pending, so that nobody repeats it", async (t) => {
    const node = await ScriptedNode.listen(t);
    node.intercept = () => problem(403, "not allowed");
    const client = new Client({ server: node.url });
    const waited = client.waitForReply("counter", Add, { eventId: "a", offset: 7 });
    await assert.rejects(waited, { name: "AskError", outcome: "unavailable" });
  });

  test("a retry tells its age, and ends when the cluster may have forgotten its id", async (t) => {
    const node = await ScriptedNode.listen(t);
    const forgotten = { code: "T0139", retry: "unknown", detail: "too late" };
    const script = [problem(503, "no leader"), [504, ""], problem(503, "no leader")] as const;
    node.intercept = () => [...(script[node.requests.length - 1] ?? [504, forgotten])];
    const published = new Client({ server: node.url }).publishRaw("notes", { type: "a", data: 1 });
    await assert.rejects(published, { code: "T0139", retry: "unknown" });
    const ages = node.requests.map(({ headers }) => headers["tidings-retry-age-ms"]);
    assert.deepEqual(ages.map(Boolean), [false, false, true, true]);
    assert.ok(Number(ages[3]) > Number(ages[2]));
  });

  test("each lease request has a higher sequence, also after a lost response", async (t) => {
    const node = await ScriptedNode.listen(t);
    node.intercept = ({ body }) => body.sequence === 2 && [504, ""];
    node.start(idle(), { transport: "http" });
    await until(() => node.subscriptions.length >= 4);
    assert.deepEqual(
      node.subscriptions.slice(0, 4).map(({ body }) => body.sequence),
      [1, 2, 3, 4],
    );
  });

  test("an outage or a refused secret makes an instance unready for a while", async (t) => {
    const node = await ScriptedNode.listen(t);
    node.intercept = () => problem(401, "not yet valid");
    const instance = node.start(idle());
    await until(() => node.requests.length > 1);
    node.intercept = () => false;
    await instance.whenReady();
    for (const failure of [problem(503, "no leader"), problem(401, "rotated")]) {
      node.intercept = () => failure;
      await until(() => !instance.ready());
      node.intercept = () => false;
      await until(() => instance.ready());
    }
  });

  test("a service that lacks a permission starts once it is allowed", async (t) => {
    const node = await ScriptedNode.listen(t);
    node.intercept = () => problem(403, "may not consume");
    const instance = node.start(idle());
    await Promise.race([until(() => node.requests.length > 1), instance.whenReady()]);
    node.intercept = () => false;
    await instance.whenReady();
  });

  test("a slow handler gives the rest of its run back, and a 410 cancels it", async (t) => {
    const [node, reasons] = [await ScriptedNode.listen(t), [] as string[]];
    node.grant(add("a", 1), add("b", 1));
    node.start(waiting(reasons));
    await until(() => node.outcomes[1]?.outcome === "release");
    node.stale.add(node.tokens[0]!);
    await until(() => reasons.length === 2);
    assert.deepEqual(reasons, ["started", "AbortError"]);
  });

  test("a handler is interrupted when its credential is revoked", async (t) => {
    const [node, reasons] = [await ScriptedNode.listen(t), [] as string[]];
    node.grant(add("a", 1));
    node.start(waiting(reasons));
    await until(() => reasons.length > 0);
    node.gap(problem(401, "revoked"));
    await until(() => reasons.includes("AbortError"));
  });

  test("a lease that may have expired on its way is not started", async (t) => {
    const node = await ScriptedNode.listen(t);
    node.leaseMs = 2_000;
    node.grant(add("a", 1));
    node.start(idle());
    assert.deepEqual(await node.settled(), ["release"]);
  });

  test("a timeout fails the attempt of a handler that returns at its signal", async (t) => {
    const [node, reasons] = [await ScriptedNode.listen(t), [] as string[]];
    node.grant(add("a", 1), add("a", 2));
    node.start(waiting(reasons, 1));
    assert.deepEqual(await node.settled(), ["timeout", "release"]);
    assert.deepEqual(reasons, ["started", "TimeoutError"]);
  });

  test("a rejected report fails only the event that is to blame", async (t) => {
    const node = await ScriptedNode.listen(t);
    node.intercept = ({ body }) =>
      body.outcomes?.some(({ reply }: { reply: number }) => reply === 13) &&
      problem(413, "too large");
    node.grant(add("a", 1), add("a", 13, { wants_reply: true }), add("a", 1), add("b", 1));
    node.start(service("counter").onBatch(Add, (items) => items.map((item) => item.data.by)));
    assert.deepEqual(await node.settled(), ["ack", "unstorable", "release", "ack"]);
    assert.equal(node.outcomes[1].error, "too large");
  });

  test("a failure in a batch holds up only its key, and a failed batch blames no event", async (t) => {
    const node = await ScriptedNode.listen(t);
    node.grant(add("a", "x"), add("a", 0), add("b", -1), add("b", 1), add("c", 1));
    node.grant(add("d", 0), add("e", 1));
    node.start(
      service("counter").onBatch(Add.withoutReply(), (items) => {
        if (items.some((item) => item.data.by === 0)) throw new Fatal("zero");
        items.find((item) => item.data.by < 0)?.fail(new Fatal("negative"));
      }),
    );
    assert.deepEqual(await node.settled(), [
      "undecodable",
      "release",
      "dead_letter",
      "release",
      "ack",
      "retry",
      "retry",
    ]);
  });

  test("an emit after the handler has returned is logged", async (t) => {
    const node = await ScriptedNode.listen(t);
    const leaked = Promise.withResolvers<Cx>();
    node.grant(add("a", 1));
    node.start(service("counter").on(Add.withoutReply(), (_, cx) => leaked.resolve(cx)));
    (await leaked.promise).emit(Noted, "late");
    assert.match(node.logger.text, /is an await missing/);
  });

  test("resources and tasks restart, and end after the last handler", async (t) => {
    const [node, steps] = [await ScriptedNode.listen(t), [] as string[]];
    const failOnce = (step: string) => assert.ok(steps.push(step) && steps.at(-2) === step);
    const counter = service("counter")
      .resource(
        "pool",
        () => failOnce("open"),
        () => steps.push("close"),
      )
      .task("poll", async ({ signal }) => {
        failOnce("task");
        node.grant(add("a", 1));
        await once(signal, "abort");
        steps.push("task ends");
      })
      .on(Add.withoutReply(), async () => {
        void instance.stop();
        await until(() => node.requests.some(({ body }) => body.state === "draining"));
        steps.push("handled");
      });
    const instance = node.start(counter);
    await instance.whenStopped();
    assert.deepEqual(steps, ["open", "open", "task", "task", "handled", "task ends", "close"]);
    assert.deepEqual(
      [node.outcomes[0].outcome, node.requests.at(-1)?.body],
      ["ack", { state: "stopped" }],
    );
  });

  test("lease requests name a crashing resource and task until they recover", async (t) => {
    const [node, broken] = [await ScriptedNode.listen(t), new Set(["pool", "poll"])];
    const crash = () => node.requests.findLast(({ body }) => body.plan)?.body.crash;
    const instance = node.start(
      idle()
        .resource("pool", () => assert.ok(!broken.has("pool"), "refused"))
        .task("poll", async () => assert.ok(!broken.has("poll"), "denied")),
    );
    await until(crash);
    assert.deepEqual(crash(), { reason: "resource pool: refused", is_down: true });
    assert.ok(!instance.ready());
    broken.delete("pool");
    await until(() => instance.ready() && crash());
    assert.deepEqual(crash(), { reason: "task poll: denied", is_down: false });
    broken.delete("poll");
    await until(() => !crash());
  });

  test("a success after the timeout counts, unless the event is cancelled", async (t) => {
    const [node, slow] = [await ScriptedNode.listen(t), Promise.withResolvers<void>()];
    const counter = service("counter", { timeout: 1 }).on(Add.withoutReply(), async ({ by }) => {
      await slow.promise;
      assert.ok(by > 0);
    });
    node.grant(add("a", 1), add("b", 0, { run: 1 }), add("c", 1, { run: 2 }));
    node.start(counter);
    await until(() => new Set(node.overdue).size === 3);
    node.notify("cancel", { service: "counter", token: node.tokens[2] });
    await until(() => node.overdue.filter((offset) => offset === 2).length > 1);
    slow.resolve();
    assert.deepEqual(await node.settled(), ["ack", "timeout", "release"]);
  });

  test("a late success counts after a fetch with the signal, but not after a check of it", async (t) => {
    const [node, slow] = [await ScriptedNode.listen(t), Promise.withResolvers<void>()];
    const fetched = Promise.withResolvers<void>();
    const counter = service("counter", { timeout: 500 }).on(
      Add.withoutReply(),
      async ({ by }, { signal }) => {
        await (await fetch("data:,", { signal })).text();
        fetched.resolve();
        await slow.promise;
        if (by === 0 && signal.aborted) return;
      },
    );
    await fetch("data:,"); // The first call loads its implementation, which can outlast the timeout.
    node.grant(add("a", 1), add("b", 0, { run: 1 }));
    node.start(counter);
    await fetched.promise;
    await until(() => new Set(node.overdue).size === 2);
    slow.resolve();
    assert.deepEqual(await node.settled(), ["ack", "timeout"]);
  });

  test("a key waits for a handler that ignores its signal", async (t) => {
    const [node, slow] = [await ScriptedNode.listen(t), Promise.withResolvers<number>()];
    node.start(service("counter", { timeout: 1 }).on(Add, ({ by }) => by || slow.promise));
    node.grant(add("a", 0));
    await until(() => node.overdue.length === 1);
    node.grant(add("a", 1), add("a", 1), add("b", 1, { run: 1 }));
    await until(() => node.outcomes.filter(Boolean).length === 3);
    assert.equal(node.outcomes[0], undefined);
    slow.resolve(0);
    await node.settled();
    node.grant(add("a", 1));
    assert.deepEqual(await node.settled(), ["ack", "retry", "release", "ack", "ack"]);
    assert.equal(node.outcomes[1].delay_ms, 1_000);
  });

  test("a hook that does not await its handler acknowledges nothing", async (t) => {
    const node = await ScriptedNode.listen(t);
    node.grant(add("a", 1));
    node.start(waiting([]).around(async (_, next) => void next()));
    assert.deepEqual(await node.settled(), ["retry"]);
    assert.match(node.outcomes[0].error, /must await next/);
  });

  test("a resource that keeps failing escalates", async (t) => {
    const counter = service("counter", { escalateAfter: 1 })
      .resource("pool", () => assert.fail())
      .on(Add.withoutReply(), () => {});
    await assert.rejects(
      (await ScriptedNode.listen(t)).start(counter).whenReady(),
      /pool of counter keeps failing/,
    );
  });

  test("a stop cancels a handler after the drain timeout", async (t) => {
    const [node, reasons] = [await ScriptedNode.listen(t), [] as string[]];
    node.grant(add("a", 1));
    const instance = node.start(waiting(reasons), { drainTimeout: 1 });
    await until(() => reasons.length > 0);
    await instance.stop();
    assert.deepEqual([reasons, node.outcomes], [["started", "AbortError"], []]);
  });

  test("a blocked event loop keeps its event through a gap, and releases an expired push", async (t) => {
    const node = await ScriptedNode.listen(t);
    const child = startBlocking(t, node, { TIDINGS_CREDENTIAL: "secret" });
    node.grant(add("a", 1));
    await until(() => node.heartbeats.length > 0);
    node.intercept = ({ socket }) => !socket && problem(503, "no node has this client's plan");
    node.leaseMs = 3_000;
    node.grant(add("b", 1));
    await until(() => node.heartbeats.length > 2);
    const [{ token, for_ms }] = node.heartbeats.at(-1)!.body.running;
    assert.ok(token === node.tokens[0] && for_ms > 0);
    await until(() => node.subscriptions.some(({ socket }) => !socket));
    const { client, plan, lease_ms } = node.subscriptions[0]!.body;
    assert.deepEqual(node.subscriptions.at(-1)!.body, {
      client,
      plan,
      lease_ms,
      max_events: 0,
      wait_ms: 0,
    });
    child.stdin.end();
    assert.deepEqual(await node.settled(), ["ack", "release"]);
    assert.ok(node.requests.every(({ headers }) => headers.authorization === "Bearer secret"));
  });

  test("the watchdog wakes again after an idle time", async (t) => {
    const node = await ScriptedNode.listen(t);
    const heartbeats = () => node.heartbeats.filter(({ socket }) => !socket);
    const child = startBlocking(t, node);
    // An event of another topic has no handler, so its lease ends at once.
    node.grant(add("a", 1, { topic: "other" }));
    await node.settled();
    const asleepAt = performance.now() + 4_500;
    await until(() => performance.now() > asleepAt, 100);
    assert.deepEqual(heartbeats(), []);
    node.grant(add("a", 1));
    await until(() => heartbeats().length > 0);
    child.stdin.end();
    assert.deepEqual(await node.settled(), ["retry", "ack"]);
  });

  test("a handler that blocks beyond its timeout is not taken for a crash", async (t) => {
    const node = await ScriptedNode.listen(t);
    const child = startBlocking(t, node, { BLOCKING_TIMEOUT: "100ms" });
    node.grant(add("a", 1));
    await until(() => node.heartbeats.length >= 2);
    child.stdin.end();
    assert.deepEqual(await node.settled(), ["ack"]);
  });

  test("a program writes its journal, follows its credential file, and ends on SIGTERM", async (t) => {
    const node = await ScriptedNode.listen(t);
    const [socket, credential] = [`${folder(t)}/journal`, `${folder(t)}/credential`];
    let journal = "";
    const reader = createServer((stream) =>
      stream.on("data", (lines) => (journal += lines)),
    ).listen(socket);
    t.after(() => reader.close());
    writeFileSync(credential, "old\n");
    node.grant(add("a", 1));
    const child = startBlocking(t, node, {
      TIDINGS_LOG__HANDLERS: socket,
      TIDINGS_CREDENTIAL_FILE: credential,
    });
    await until(() => journal.includes("start"));
    writeFileSync(credential, "new\n");
    child.stdin.end();
    await until(
      () =>
        journal.includes("done") && node.requests.at(-1)?.headers.authorization === "Bearer new",
    );
    assert.match(
      journal,
      /^handler counter counts \*\nstart \d+ counter 0 counts 0 e0 1 1\nend \d+ counter 0 counts 0 done\n$/,
    );
    child.kill("SIGTERM");
    assert.deepEqual(await once(child, "exit"), [0, null]);
  });
});
