// Deploys and kills on a real node. These instances have no test probe, so they make the requests of production.

import assert from "node:assert/strict";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { type TestContext, suite, test } from "node:test";
import { type AnyService, Fatal, type Workflow, service, start } from "tidings";
import { testNode } from "tidings/testing";
import { Order, Packed, orders } from "./patched-program.mts";
import { ScriptedNode, add, problem } from "./scripted-node.mts";
import { execute, recordingLogger, until } from "./support.mts";

type Code = (wf: Workflow<typeof Order, typeof Packed>) => Promise<string>;

async function cluster(t: TestContext) {
  const node = await testNode();
  const logger = recordingLogger();
  const instances: { stop(): Promise<void> }[] = [];
  t.after(() => Promise.all(instances.map((one) => one.stop())).then(() => node.stop()));
  async function deploy(version: AnyService) {
    const instance = start(version, { server: node.url, logger });
    instances.push(instance);
    await instance.whenReady();
    return instance;
  }
  const order = (key = "a") => node.startWorkflow("orders", Order, { key });
  return { node, logger, deploy, order };
}

function serviceOf(code: Code) {
  return service("orders").workflow(Order, { receives: [Packed] }, (_, wf) => code(wf));
}

suite("patched", () => {
  test("an old and a new instance charge 40 orders 40 times, without an operator", async (t) => {
    const { node, deploy, order } = await cluster(t);
    const charges: string[] = [];
    for (const version of ["old", "new"]) await deploy(orders(version, (key) => charges.push(key)));
    const keys = Array.from({ length: 40 }, (_, n) => `order ${n}`);
    const runs = await Promise.all(keys.map((key) => order(key)));
    await node.settle();
    for (const run of runs) await run.signal(Packed, { key: run.key });
    await until(async () => {
      await node.advance("15s");
      const statuses = await Promise.all(runs.map((run) => run.status()));
      return statuses.every((status) => status === "completed");
    });
    assert.deepEqual(charges.sort(), keys.sort());
    assert.equal(new Set(await Promise.all(runs.map((run) => run.result()))).size, 2);
  });

  for (const [killed, killAfterMs, expected] of [
    ["old", 0, "charge"],
    ["old", 500, "charge"],
    ["new", 0, "charge card"],
  ] as const) {
    test(`a kill after ${killAfterMs} ms in the ${killed} branch keeps that branch`, async (t) => {
      const { node, deploy, order } = await cluster(t);
      const env = {
        TIDINGS_CLIENT__SERVER: node.url,
        VERSION: killed,
        KILL_AFTER_MS: String(killAfterMs),
      };
      const dying = execute(process.execPath, [`${import.meta.dirname}/patched-program.mts`], {
        env,
        timeout: 60_000,
      }).catch((error) => error);
      await until(async () => (await fetch(`${node.url}/v1/services/orders`)).ok);
      const run = await order();
      const keys = [(await dying).stdout];
      await deploy(orders("new", (_, key) => keys.push(key)));
      await run.signal(Packed, { key: run.key });
      await until(() => node.advance("15s").then(() => keys.length === 2));
      assert.deepEqual([await run.result(), keys[1]], [expected, keys[0]]);
    });
  }

  test("deprecatePatch lets patched and new runs pass, and pauses older ones", async (t) => {
    const { node, deploy, order, logger } = await cluster(t);
    const runs = [];
    const last: Code = async (wf) => {
      await wf.step("charge card", () => {});
      return (await wf.receive("packed", Packed)).type;
    };
    const deprecated = serviceOf((wf) => wf.deprecatePatch("new bank").then(() => last(wf)));
    for (const version of [orders("old", () => {}), orders("new", () => {}), deprecated]) {
      const instance = await deploy(version);
      runs.push(await order(String(runs.length)));
      await node.settle();
      if (version === deprecated)
        for (const run of runs.slice(0, 2)) await run.signal(Packed, { key: run.key });
      await node.settle();
      await instance.stop();
    }
    assert.match(logger.text, /needs the code from before the patch/);
    await deploy(serviceOf(last));
    await runs[2]!.signal(Packed, { key: "2" });
    const statuses = await Promise.all(runs.map((run) => run.status()));
    assert.deepEqual(statuses, ["paused", "completed", "completed"]);
  });
});

test("a renamed step pauses its run before the call, and a rollback resumes it", async (t) => {
  const { node, deploy, order, logger } = await cluster(t);
  const charges: string[] = [];
  let name = "charge";
  await deploy(
    serviceOf(async (wf) => {
      await wf.step(name, () => charges.push(name));
      return (await wf.receive("packed", Packed)).type;
    }),
  );
  const run = await order();
  await node.settle();
  name = "charge card";
  await run.signal(Packed, { key: run.key });
  assert.equal(await run.status(), "paused");
  assert.match(
    logger.text,
    /the new step \\"charge card\\" would run, but the function has not reached the recorded step \\"charge\\"; restore that step, guard the change with `patched`, or mark the new step as added/,
  );
  name = "charge";
  await node.advance("1m");
  assert.deepEqual([await run.result(), charges], ["packed.v1", ["charge"]]);
});

suite("the last step", () => {
  /** The names of the step requests that the library has sent over plain HTTP. */
  async function spied(t: TestContext, code: Code, hook?: () => void) {
    const node = await testNode();
    const requests: string[] = [];
    const note = (message: unknown) => {
      const { path } = (message as { request: { path: string } }).request;
      if (path.includes("/steps")) requests.push(path.endsWith("/open") ? "open" : "record");
    };
    subscribe("http.client.request.start", note);
    const version = serviceOf(code).around((_, next) => next().then(hook));
    const options = { server: node.url, transport: "http", logger: recordingLogger() } as const;
    const instance = start(version, options);
    t.after(async () => {
      unsubscribe("http.client.request.start", note);
      await instance.stop();
      await node.stop();
    });
    await instance.whenReady();
    const run = await node.startWorkflow("orders", Order, { key: "a" });
    await node.advance("1m");
    return { run, requests };
  }

  test("steps between waits need no request of their own", async (t) => {
    const { run, requests } = await spied(t, async (wf) => {
      const a = await wf.step("a", () => "a");
      await wf.sleep("pause", 10);
      const b = await wf.step("b", async () => "b");
      await wf.receive("packed", Packed);
      return a + b + (await wf.step("c", () => "c"));
    });
    await run.signal(Packed, { key: "a" });
    assert.deepEqual([await run.result(), requests], ["abc", []]);
  });

  test("it is recorded before the next call", async (t) => {
    const { run, requests } = await spied(t, async (wf) => {
      await wf.step("a", () => "a");
      return wf.step("b", () => "b");
    });
    assert.deepEqual([await run.result(), requests], ["b", ["record"]]);
  });

  for (const culprit of ["function", "hook"]) {
    test(`it is recorded if the ${culprit} then fails`, async (t) => {
      let [nCalls, nAttempts] = [0, 0];
      const stumble = () => assert.ok(++nAttempts > 1);
      const code: Code = async (wf) => {
        await wf.step("a", () => ++nCalls);
        if (culprit === "function") stumble();
        return "done";
      };
      const { run } = await spied(t, code, culprit === "hook" ? stumble : undefined);
      assert.deepEqual([await run.result(), nCalls], ["done", 1]);
    });
  }

  test("its ack is repeated, and it is recorded if the node rejects that", async (t) => {
    const node = await ScriptedNode.listen(t);
    const statuses = [503, 413];
    const carried: unknown[] = [];
    node.intercept = ({ body }) => {
      const step = body.outcomes?.[0].turn?.last_step;
      return step !== undefined && carried.push(step.name) > 0 && problem(statuses.shift()!, "no");
    };
    node.start(serviceOf((wf) => wf.step("a", () => "a")));
    const { topic, type } = Order;
    const data = { key: "a" };
    const run = { run: "r", workflow: type, input: data, key_prefix: "p", now_ms: 1 };
    const activation = { ...run, steps_opened: true, records: [], signals: [] };
    node.grant(add("a", 1, { topic, type, data, activation }));
    await node.settled();
    assert.deepEqual([carried, node.steps[0]![0].result], [["a", "a"], "a"]);
  });

  test("it is recorded while the function awaits something else", async (t) => {
    let recorded: Promise<unknown> | undefined;
    const { run, requests } = await spied(t, async (wf) => {
      await wf.step("a", () => "a");
      await (recorded ??= new Promise((resolve) => setTimeout(resolve, 20)));
      throw new Fatal("refused");
    });
    assert.deepEqual([await run.status(), requests], ["failed", ["record"]]);
  });
});
