// An instance's probes and metrics. Prometheus's `promtool` validates the metrics.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { type TestContext, test } from "node:test";
import { type InstanceOptions, RetryIn, service, start } from "tidings";
import { testNode } from "tidings/testing";
import { Noted, recordingLogger, until } from "./support.mts";

const NO_NODE = "http://127.0.0.1:1";

function worker() {
  return service("worker", { retry: { attempts: 1 } }).on(Noted, (action) => {
    if (action === "fail") throw new Error("no luck");
    if (action === "wait") throw new RetryIn("10m");
  });
}

async function probed(t: TestContext, served: ReturnType<typeof worker>, options: InstanceOptions) {
  const logger = recordingLogger();
  const instance = start(served, { httpPort: 0, logger, ...options });
  t.after(() => instance.stop());
  await until(() => logger.text.includes("serving probes"));
  const port = Number(/"port":(\d+)/.exec(logger.text)![1]);
  const url = `http://127.0.0.1:${port}`;
  /** Waits until the status and the body match, and returns the body. */
  async function expect(path: string, pattern: RegExp): Promise<string> {
    let body = "";
    await until(async () => {
      const response = await fetch(url + path, { headers: { connection: "close" } });
      body = await response.text();
      return pattern.test(`${response.status} ${body}`);
    }, 100);
    return body;
  }
  return { instance, port, url, expect };
}

test("probes follow an instance through an outage and a drain", async (t) => {
  const node = await testNode();
  t.after(() => node.stop());
  const mayStop = Promise.withResolvers<void>();
  t.after(() => mayStop.resolve());
  let nStarts = 0;
  const served = worker().task("crash-once", async (cx) => {
    if (++nStarts === 1) throw new Error("no luck");
    await Promise.all([once(cx.signal, "abort"), mayStop.promise]);
  });
  const { instance, url, expect } = await probed(t, served, {
    server: node.url,
    drainTimeout: "2m",
  });
  await instance.whenReady();
  await node.publishAll(Noted, ["wait", "fail", "first", "second"]);
  await node.advance(0);
  await expect("/readyz", /^200 ready/);
  await expect("/other", /^404/);
  await expect(
    "/metrics",
    /^tidings_instance_attempts_total{service="worker",result="success"} 2$/m,
  );
  await expect(
    "/metrics",
    /^tidings_instance_attempts_total{service="worker",result="failure"} 1$/m,
  );
  await expect("/metrics", /^tidings_child_restarts_total{service="worker"} 1$/m);
  const input = await expect("/metrics", /^tidings_instance_has_leader 1$/m);
  execFileSync("promtool", ["check", "metrics"], { input });

  await node.stop();
  await expect("/metrics", /^tidings_instance_has_leader 0$/m);
  await expect("/readyz?verbose", /^200 {"ready":true.*"is_degraded":true/);
  const stopped = instance.stop();
  await expect("/readyz", /^503 intake/);
  await expect("/livez", /^200 live/);
  mayStop.resolve();
  await stopped;
  await assert.rejects(fetch(url));
});

test("an instance is unready until it joins, and rejects a taken or invalid port", async (t) => {
  const { port, expect } = await probed(t, worker(), { server: NO_NODE });
  await expect("/readyz", /^503 services: worker/);
  await expect("/startupz", /^200 live/);
  const second = start(worker(), { server: NO_NODE, httpPort: port, logger: recordingLogger() });
  await assert.rejects(second.whenStopped(), /EADDRINUSE.*its own TIDINGS_HTTP__PORT/);
  assert.throws(() => start(worker(), { httpPort: 70_000 }), /65535/);
});

test(
  "a blocked event loop is unready but live",
  { skip: Boolean(process.env.QUICK_TESTS) },
  async (t) => {
    const { url, expect } = await probed(t, worker(), { server: NO_NODE });
    const poll = `
    const get = async (path) => (await fetch("${url}" + path)).text();
    while (!(await get("/readyz")).includes("blocked")) await new Promise((wake) => setTimeout(wake, 250));
    process.stdout.write(await get("/livez"));`;
    const live = execFileSync(process.execPath, ["--input-type=module", "--eval", poll], {
      timeout: 60_000,
    });
    assert.equal(String(live), "live\n");
    await expect("/readyz?verbose", /"check":"threads","ok":true/);
  },
);
