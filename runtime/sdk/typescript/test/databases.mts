// A real PostgreSQL or PgBouncer in a temporary folder.

import assert from "node:assert/strict";
import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import pg from "pg";
import { root, until } from "./support.mts";

export async function serve(program: "postgres" | "standby" | "pgbouncer", ...args: string[]) {
  const free = createServer().listen(0, "127.0.0.1");
  await once(free, "listening");
  const port = String((free.address() as AddressInfo).port);
  await once(free.close(), "close");
  const folder = mkdtempSync("/tmp/tidings-");
  const url = `postgres://postgres@127.0.0.1:${port}/postgres`;
  const pool = new pg.Pool({ connectionString: url }).on("error", () => {});
  let child: ChildProcess;

  /** The first value of each row. */
  async function run(text: string): Promise<unknown[]> {
    return (await pool.query({ text, rowMode: "array" })).rows?.map(([value]) => value);
  }
  async function start() {
    let log = "";
    child = spawn(`${root}/tests/postgres/serve`, [program, folder, port, ...args]);
    child.stderr!.on("data", (chunk) => (log += chunk));
    await until(() => {
      assert.equal(child.exitCode, null, log);
      return run("select 1").catch(() => false);
    }, 50);
  }
  async function crash() {
    if (child.kill("SIGQUIT")) await once(child, "exit");
  }
  /** Signals all processes of the server. */
  function signal(name: NodeJS.Signals) {
    child.kill(name);
    const children = readFileSync(`/proc/${child.pid}/task/${child.pid}/children`, "utf8");
    for (const pid of children.split(" ").filter(Boolean)) process.kill(Number(pid), name);
  }
  async function stop() {
    await pool.end();
    await crash();
    rmSync(folder, { recursive: true });
  }

  await start();
  return { url, port, pool, run, start, crash, signal, stop };
}
