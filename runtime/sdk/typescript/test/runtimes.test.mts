// The package works in bundles, on Bun and Deno, and as a client where there is only `fetch`.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { createRequire } from "node:module";
import { type TestContext, after, suite, test } from "node:test";
import { runInNewContext } from "node:vm";
import { build } from "esbuild";
import * as imported from "tidings";
import { testNode, testTicket } from "tidings/testing";
import { z } from "zod";
import { ScriptedNode, add } from "./scripted-node.mts";
import { Add, COUNT, execute, folder, until } from "./support.mts";

const { history, map, service } = imported;
const WHOLE_PROGRAM = `${import.meta.dirname}/whole-program.mts`;
const RUNTIMES = { bun: ["run"], deno: ["run", "--allow-all", "--no-lock"] };

const Seen = map("seen", { name: "string", value: z.coerce.date() });
const Added = history({ change: z.int() });
const payloads: Buffer[] = [];
const node = await testNode(
  service("counter", COUNT).on(Add, ({ by }, cx) => {
    cx.map(Seen).set("é", new Date(0));
    cx.append(Added, by);
    return (cx.state += by);
  }),
  service("reader").onAny("bytes", (_, cx) => payloads.push(cx.payload)),
);
after(() => node.stop());

function variables(t: TestContext, server: string) {
  const { PATH } = process.env;
  return { PATH, HOME: folder(t), TIDINGS_CLIENT__SERVER: server, TIDINGS_LOG__LEVEL: "warn" };
}

/** Without a warning, the program has used the socket and has started its watchdog. */
async function runsWholeProgram(t: TestContext, command: string, ...args: string[]) {
  const options = { env: variables(t, node.url), timeout: 50_000 };
  const { stdout, stderr } = await execute(command, args, options);
  assert.deepEqual([stdout, stderr], [`${2n ** 60n + 1n} true\n`, ""]);
}

test("`import` and `require` share one copy", () => {
  assert.equal(createRequire(import.meta.url)("tidings").Fatal, imported.Fatal);
});

for (const [format, file] of [
  ["esm", "main.mjs"],
  ["cjs", "main.cjs"],
] as const) {
  test(`a service and a client work in a bundle: ${format}`, async (t) => {
    const outfile = `${folder(t)}/${file}`;
    const squeezed = { minify: true, keepNames: true };
    await build({
      entryPoints: [WHOLE_PROGRAM],
      bundle: true,
      platform: "node",
      format,
      outfile,
      ...squeezed,
    });
    await runsWholeProgram(t, process.execPath, outfile);
  });
}

test("a client works with only the APIs of the web, and passes a failing proxy", async (t) => {
  const proxy = await ScriptedNode.listen(t);
  proxy.intercept = () => [502, "Bad Gateway"];
  const { outputFiles } = await build({
    entryPoints: [`${import.meta.dirname}/edge-program.mts`],
    bundle: true,
    platform: "neutral",
    format: "iife",
    globalName: "program",
    write: false,
  });
  const web = {
    fetch,
    crypto,
    URL,
    AbortController,
    TextEncoder,
    TextDecoder,
    atob,
    btoa,
    console,
  };
  const timers = {
    setTimeout: (run: () => void, ms: number) => +setTimeout(run, ms),
    clearTimeout,
  };
  const program = runInNewContext(`${outputFiles[0]!.text}; program`, { ...web, ...timers });
  const { wider, started, changes, watched, ...seen } = JSON.parse(
    await program.main([proxy.url, node.url], testTicket()),
  );
  const entry = new Date(0).toISOString();
  assert.deepEqual(seen, { state: 3, reply: 7, entry, isCancelled: true, isTicket: true });
  assert.deepEqual(changes, [1, 2, 4]);
  assert.match(watched, /^event: change\nid: \S+\ndata: 2\n\n$/);
  assert.match(wider, /data.more would be lost/);
  assert.match(started, /services and files need Node.js, Bun or Deno/);
  await node.settle();
  assert.deepEqual(payloads, [Buffer.of(0, 255)]);
});

suite("slow", { skip: Boolean(process.env.QUICK_TESTS), concurrency: true }, () => {
  for (const [command, args] of Object.entries(RUNTIMES)) {
    test(`a service and a client work on ${command}`, (t) =>
      runsWholeProgram(t, command, ...args, WHOLE_PROGRAM));

    test(`a socket trusts the authorities of its file on ${command}`, async (t) => {
      const cwd = folder(t);
      const request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=node -keyout key -out ca";
      const extensions = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
      await execute("openssl", `${request} ${extensions}`.split(" "), { cwd });
      const [cert, key] = [readFileSync(`${cwd}/ca`), readFileSync(`${cwd}/key`)];
      const node = await ScriptedNode.listen(t, createServer({ cert, key }));
      const env = {
        ...variables(t, node.url.replace("http", "https")),
        TIDINGS_CLIENT__CA_FILE: `${cwd}/ca`,
      };
      await execute(command, [...args, `${import.meta.dirname}/publishing.cjs`], {
        env,
        timeout: 50_000,
      });
      assert.ok(node.requests[0]?.socket);
    });

    test(`a handler that blocks the event loop keeps its lease on ${command}`, async (t) => {
      const node = await ScriptedNode.listen(t);
      const child = spawn(command, [...args, `${import.meta.dirname}/blocking.cjs`], {
        env: variables(t, node.url),
        stdio: ["pipe", "ignore", "inherit"],
      });
      t.after(() => child.kill("SIGKILL"));
      node.grant(add("a", 1));
      await until(() => node.heartbeats.length > 2);
      child.stdin.end();
      assert.deepEqual(await node.settled(), ["ack"]);
    });
  }
});
