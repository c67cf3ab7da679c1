// The library leaves the contexts, listeners and exit of its program intact, and follows its files.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import type { IncomingHttpHeaders } from "node:http";
import { createServer } from "node:https";
import { tmpdir } from "node:os";
import { test } from "node:test";
import { Client, service } from "tidings";
import { ScriptedNode, add, problem } from "./scripted-node.mts";
import { Add, execute, recordingLogger } from "./support.mts";

const STOPS_ITSELF = `
  const { run, service } = require("tidings");
  const names = () => process.eventNames().map((name) => [name, process.listenerCount(name)]);
  process.on("SIGTERM", () => console.log("own listener"));
  const before = JSON.stringify(names());
  const counter = service("counter").onAny("counts", async (_, cx) => {
    await cx.client.publishRaw("notes", { type: "noted.v1", data: "" });
    process.kill(process.pid, "SIGTERM");
  });
  run(counter, { drainTimeout: "1h" }).then(() => console.log(JSON.stringify(names()) === before));
`;

test("no handler sees the context of a task, a resource, a hook or another handler", async (t) => {
  const node = await ScriptedNode.listen(t);
  const tenant = new AsyncLocalStorage<string>();
  const seen: unknown[] = [];
  const counter = service("counter")
    .resource("pool", () => tenant.enterWith("resource"))
    .task("poll", async ({ signal }) => {
      tenant.enterWith("task");
      await once(signal, "abort");
    })
    .around((cx, next) => {
      seen.push(tenant.getStore());
      tenant.enterWith(cx.key);
      return next();
    })
    .on(Add, () => seen.push(tenant.getStore()));
  node.grant(add("a", 1));
  node.grant(add("b", 1));
  node.start(counter);
  await node.settled();
  assert.deepEqual(seen, [undefined, "a", undefined, "b"]);
});

test("after `run`, the listeners are as before, and no handle keeps the process alive", async (t) => {
  const node = await ScriptedNode.listen(t);
  node.grant(add("a", 1));
  const env = { TIDINGS_CLIENT__SERVER: node.url };
  const options = { env, cwd: import.meta.dirname, timeout: 60_000 };
  const { stdout } = await execute(process.execPath, ["--eval", STOPS_ITSELF], options);
  assert.equal(stdout, "own listener\ntrue\n");
});

for (const transport of ["auto", "http"] as const)
  test(`a client follows its files of the secret and the authorities: ${transport}`, async (t) => {
    const cwd = mkdtempSync(`${tmpdir()}/tidings-`);
    t.after(() => rmSync(cwd, { recursive: true }));
    let valid = "";
    const server = createServer();
    const node = await ScriptedNode.listen(t, server);
    const check = ({ headers }: { headers: IncomingHttpHeaders }) =>
      headers.authorization !== `Bearer ${valid}` && problem(401, "unknown secret");
    node.interceptUpgrade = check;
    node.intercept = (request) => check(request) || [200, { offset: 7 }];

    function rotateSecret(name: string): void {
      valid = name;
      writeFileSync(`${cwd}/secret`, `${name}\n`);
    }
    async function rotateAuthority(name: string): Promise<void> {
      const options = "-x509 -newkey ed25519 -nodes -addext subjectAltName=IP:127.0.0.1";
      const words = `req ${options} -subj /CN=${name} -keyout key -out ca`.split(" ");
      await execute("openssl", words, { cwd });
      server.setSecureContext({ cert: readFileSync(`${cwd}/ca`), key: readFileSync(`${cwd}/key`) });
      server.closeAllConnections();
      for (const socket of node.sockets) socket.terminate();
    }

    rotateSecret("first");
    await rotateAuthority("first");
    process.env.TIDINGS_CREDENTIAL_FILE = `${cwd}/secret`;
    t.after(() => delete process.env.TIDINGS_CREDENTIAL_FILE);
    const url = node.url.replace("http", "https");
    const client = new Client({
      server: url,
      caFile: `${cwd}/ca`,
      transport,
      logger: recordingLogger(),
    });
    const publish = async () =>
      (await client.publishRaw("notes", { type: "a.v1", data: 1 })).offset;

    assert.equal(await publish(), 7);
    rotateSecret("at once");
    assert.equal(await publish(), 7);
    await rotateAuthority("second");
    assert.equal(await publish(), 7);
    rmSync(`${cwd}/secret`);
    valid = "unknown";
    await assert.rejects(publish(), { status: 401 });
    valid = "at once";
    assert.equal(await publish(), 7);
    assert.ok(node.requests.every(({ socket }) => Boolean(socket) === (transport === "auto")));
  });
