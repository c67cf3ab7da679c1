// Compiles the code of the TypeScript tutorials in docs/start, and runs it.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { testNode } from "tidings/testing";
import { compilePage, execute, until } from "./support.mts";

test("the code of the first page compiles and works", async (t) => {
  const cwd = await compilePage(t, "start/typescript.md", "start/typescript-advanced.md");
  const node = await testNode();
  t.after(() => node.stop());
  const env = {
    PATH: process.env.PATH,
    TIDINGS_BIN: process.env.TIDINGS_BIN,
    TIDINGS_CLIENT__SERVER: node.url,
    PORT: "0",
  };
  const run = (file: string) => execute(process.execPath, [file], { cwd, env, signal: t.signal });

  const [mailer, web, tests] = [run("mailer.mjs"), run("web.mjs"), run("ordering.test.mjs")];
  const checkout = run("checkout.test.mjs");
  const mailed = once(mailer.child.stdout!, "data");
  const port = /port: (\d+)/.exec(String(await once(web.child.stdout!, "data")))![1];
  await until(async () => (await fetch(`http://127.0.0.1:${port}/readyz`)).ok);
  await run("place.mjs");
  assert.match(String(await mailed), /thanking ada@example.org for order 7/);
  assert.match((await run("cancel.mjs")).stdout, /accepted: true.*status: 'cancelled'/s);
  for (const { child } of [mailer, web]) child.kill("SIGTERM");
  await Promise.all([mailer, web]);
  assert.match((await tests).stdout, /pass 2/);
  assert.match((await checkout).stdout, /pass 2/);
  assert.match(readFileSync(`${cwd}/audit.log`, "utf8"), /order.placed.v1 7/);
});
