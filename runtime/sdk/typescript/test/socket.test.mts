// The library keeps the rules of the socket, and turns to plain HTTP where the upgrade does not pass.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import { type TestContext, suite, test } from "node:test";
import { type CallOptions, Client, type ClientOptions, service, start } from "tidings";
import { testNode } from "tidings/testing";
import { ScriptedNode, add, problem } from "./scripted-node.mts";
import { Add, COUNT, execute, folder, recordingLogger, until } from "./support.mts";

const REMEDY = /does not pass WebSockets.*Upgrade and Connection/g;

function publish(client: Client, id: string, options: CallOptions = {}) {
  return client.publishRaw("notes", { type: "noted.v1", id, data: 1 }, options);
}

async function connected(t: TestContext, options: ClientOptions = {}) {
  const node = await ScriptedNode.listen(t);
  node.intercept = ({ body }) => body.id === "slow" && "hang";
  return { node, client: new Client({ server: node.url, logger: node.logger, ...options }) };
}

/** Answers a request that the node has left hanging. */
function answer({ socket, head }: ScriptedNode["requests"][number]): void {
  socket!.send(`{"id":${head.id},"status":200,"new":1}\n{"offset":7}`);
}

/** Starts nginx with these locations, and returns its URL. */
async function nginx(t: TestContext, locations: string) {
  const free = createServer().listen(0, "127.0.0.1");
  await once(free, "listening");
  const { port } = free.address() as AddressInfo;
  await once(free.close(), "close");
  const path = folder(t);
  const temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(
    (module) => `${module}_temp_path ${path};`,
  );
  writeFileSync(
    `${path}/nginx.conf`,
    `daemon off; master_process off; pid nginx.pid; events {}
     http { access_log off; ${temporary.join(" ")} server { listen 127.0.0.1:${port}; ${locations} } }`,
  );
  const child = spawn("nginx", ["-e", "stderr", "-p", path, "-c", "nginx.conf"]);
  t.after(() => child.kill("SIGKILL"));
  await once(child, "spawn");
  const url = `http://127.0.0.1:${port}`;
  await until(() => fetch(url).catch(() => false));
  return url;
}

suite("the socket", () => {
  test("requests share one socket, and a slow one holds up no other", async (t) => {
    const { node, client } = await connected(t);
    const slow = publish(client, "slow");
    await Promise.all(["a", "b"].map((id) => publish(client, id)));
    node.sockets[0]!.send('{"notice":"of a later version"}');
    answer(node.requests[0]!);
    assert.equal((await slow).offset, 7);
    assert.equal(node.nUpgrades, 1);
    assert.equal(node.sockets[0]!.protocol, "tidings.v1");
  });

  test("a request that is given up is cancelled, and its socket goes on", async (t) => {
    const { node, client } = await connected(t);
    await publish(client, "a");
    const stop = new AbortController();
    const aborted = publish(client, "slow", { signal: stop.signal });
    const late = publish(client, "slow", { timeout: 2_500 });
    const failures = [
      assert.rejects(aborted, { name: "AbortError" }),
      assert.rejects(late, { retry: "unknown" }),
    ];
    await publish(client, "b");
    stop.abort();
    await Promise.all(failures);
    await publish(client, "c");
    assert.deepEqual(new Set(node.cancelled.map(({ head }) => head.id)), new Set([1, 2]));
    assert.equal(node.nUpgrades, 1);
  });

  test("a silent socket gets no new request, but its open ones can still succeed", async (t) => {
    const { node, client } = await connected(t);
    await publish(client, "a");
    const patient = publish(client, "slow");
    await assert.rejects(publish(client, "slow", { timeout: 100 }));
    await publish(client, "b");
    assert.equal(node.requests.at(-1)!.socket, node.sockets[1]);
    answer(node.requests[1]!);
    assert.equal((await patient).offset, 7);
    await until(() => node.sockets[0]!.readyState === WebSocket.CLOSED);
  });

  test("only a request that was written has an unknown outcome when its socket breaks", async (t) => {
    const { node, client } = await connected(t);
    node.interceptUpgrade = ({ socket }) => node.nUpgrades === 1 && !socket.destroy();
    node.intercept = ({ socket }) => node.requests.length === 1 && (socket!.terminate(), "hang");
    await publish(client, "a");
    const ages = node.requests.map(({ headers }) => "tidings-retry-age-ms" in headers);
    assert.deepEqual([node.nUpgrades, ages], [3, [false, true]]);
  });

  test("after `draining`, open requests finish and new ones go to the next node", async (t) => {
    const [{ node }, next] = [await connected(t), await ScriptedNode.listen(t)];
    const client = new Client({ server: [node.url, next.url] });
    const slow = publish(client, "slow");
    await until(() => node.requests.length === 1);
    const [socket] = node.sockets;
    socket!.send('{"notice":"draining"}');
    socket!.ping();
    await once(socket!, "pong");
    await publish(client, "a");
    assert.deepEqual([node.requests.length, next.requests.length], [1, 1]);
    answer(node.requests[0]!);
    assert.equal((await slow).offset, 7);
    assert.equal((await once(socket!, "close"))[0], 1000);

    // The first node has started again.
    next.intercept = () => problem(503, "no leader");
    await publish(client, "b");
  });

  test("a path that is too long for a head takes plain HTTP", async (t) => {
    const { node, client } = await connected(t);
    await client.cancel("x".repeat(15_500));
    assert.deepEqual([node.requests.length, node.nUpgrades], [1, 0]);
  });

  test("publishes use native frames", async (t) => {
    const { node, client } = await connected(t);
    node.intercept = () => [200, { offset: 0, outcome: "replied", reply: 1 }];
    await publish(client, "a");
    await client.publishAll(Add, [{ key: "a", by: 1 }]);
    await client.ask("counter", Add, { key: "a", by: 1 }, { timeout: "1m" });
    assert.deepEqual(
      node.requests.flatMap(({ head: { id, ...head } }) => (head.op ? [head] : [])),
      [
        { op: "publish", topic: "notes" },
        { op: "publish", topic: "counts", batch: true },
        { op: "publish", topic: "counts", reply_from: "counter", wait_ms: 2_000 },
      ],
    );
  });

  test("runs that end together share a lazy report, which delays no later one", async (t) => {
    const [node, gate] = [await ScriptedNode.listen(t), Promise.withResolvers<number>()];
    const reports = () => node.requests.filter(({ body }) => body.outcomes);
    node.intercept = ({ body }) => body.outcomes && reports().length === 1 && "hang";
    node.start(
      service("counter").on(Add, ({ key }) => (key === "b" && gate.resolve(1), gate.promise)),
    );
    node.grantApart(add("a", 1), add("b", 1));
    await until(() => reports().length === 1);
    node.grant(add("c", 1));
    await until(() => node.outcomes[2]);
    answer(reports()[0]!);
    assert.deepEqual(
      reports().map(({ head, body }) => [head.op, head.lazy, body.outcomes.length]),
      [
        ["report", true, 2],
        ["report", true, 1],
      ],
    );
    assert.equal(node.subscriptions.filter(({ body }) => body.max_events > 0).length, 1);
  });

  test("heartbeats use the instance's socket, and are not lazy", async (t) => {
    const [node, slow] = [await ScriptedNode.listen(t), Promise.withResolvers<number>()];
    node.grant(add("a", 1));
    node.start(service("counter").on(Add, () => slow.promise));
    // If this machine stalls, the watchdog also sends some over plain HTTP.
    const beats = () => node.heartbeats.filter(({ socket }) => socket);
    await until(() => beats().length >= 2);
    assert.ok(beats().every(({ socket, head }) => socket === node.sockets[0] && !head.lazy));
    slow.resolve(1);
  });

  test("a client keeps its process alive while it waits, and no longer", async (t) => {
    const { node } = await connected(t);
    const script = `
      const client = new (require("tidings").Client)();
      const publish = (id) => client.publishRaw("notes", { type: "noted.v1", id, data: 1 });
      publish("a").then(() => publish("slow")).then(({ offset }) => console.log(offset));`;
    const env = { TIDINGS_CLIENT__SERVER: node.url };
    const options = { env, cwd: import.meta.dirname, timeout: 30_000 };
    const ended = execute(process.execPath, ["--eval", script], options);
    // The repeat comes only if the process has outlived the patience of the first attempt.
    await until(() => node.requests.length === 3 || ended.child.exitCode !== null);
    answer(node.requests[2]!);
    assert.equal((await ended).stdout, "7\n");
  });

  test("a node's refusal of the upgrade is the error of each request", async (t) => {
    const { node, client } = await connected(t);
    node.interceptUpgrade = () => problem(401, "unknown secret");
    const refused = (id: string) =>
      assert.rejects(publish(client, id), { status: 401, retry: "never", eventIds: [id] });
    await Promise.all([refused("a"), refused("b")]);
    assert.deepEqual([node.requests, node.logger.text], [[], ""]);
  });

  for (const refusal of [problem(426, "no upgrade"), [200, {}], [401, "log in"]] as const) {
    test(`after ${refusal[0]} for the upgrade, a client warns once and takes plain HTTP`, async (t) => {
      const { node, client } = await connected(t);
      node.interceptUpgrade = () => [...refusal];
      await Promise.all([publish(client, "a"), publish(client, "b")]);
      await publish(client, "c");
      assert.deepEqual([node.requests.length, node.nUpgrades], [3, 1]);
      assert.equal(node.logger.text.match(REMEDY)?.length, 1);
    });
  }

  test("an outage behind a proxy does not cost the socket", async (t) => {
    const { node, client } = await connected(t);
    node.interceptUpgrade = () => node.nUpgrades === 1 && [502, "Bad Gateway"];
    await until(async () => (await publish(client, "a")) && node.sockets.length > 0, 100);
    assert.equal(node.logger.text, "");
  });

  test("a proxy that fails only upgrades is noticed", async (t) => {
    const { node, client } = await connected(t);
    node.interceptUpgrade = () => [502, "Bad Gateway"];
    await until(async () => (await publish(client, "a")) && node.logger.text.match(REMEDY), 100);
    assert.equal(node.nUpgrades, 2);
  });

  test("the transport `http` tries no socket, and an unknown one is refused", async (t) => {
    const { node, client } = await connected(t, { transport: "http" });
    await publish(client, "a");
    assert.deepEqual([node.nUpgrades, node.logger.text], [0, ""]);
    assert.throws(() => new Client({ transport: "tcp" as never }), /neither "auto" nor "http"/);
  });

  test("a service works through nginx under a prefix, with and without upgrades", async (t) => {
    const node = await testNode();
    t.after(() => node.stop());
    const pass = `proxy_pass ${node.url}/;`;
    const upgrade = `proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;`;
    // Under the first prefix, nothing but the socket gets through.
    const url = await nginx(
      t,
      `location /socket/ { if ($http_upgrade = "") { return 403; } ${pass} ${upgrade} }
       location /plain/ { ${pass} }`,
    );
    for (const prefix of ["socket", "plain"]) {
      const logger = recordingLogger();
      const counter = service("counter", COUNT).on(Add, ({ by }, cx) => (cx.state += by));
      const instance = start(counter, { server: `${url}/${prefix}`, logger, timeout: "1m" });
      t.after(() => instance.stop());
      await instance.whenReady();
      assert.equal(await instance.client.ask(counter, Add, { key: prefix, by: 2 }), 2);
      await instance.stop();
      assert.equal(logger.text.search(REMEDY) >= 0, prefix === "plain");
    }
  });
});
