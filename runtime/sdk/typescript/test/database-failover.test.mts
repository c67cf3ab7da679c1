// A standby is promoted while the old primary hangs.

import assert from "node:assert/strict";
import { test } from "node:test";
import postgresJs from "postgres";
import { event, postgres, service } from "tidings";
import { testNode } from "tidings/testing";
import { z } from "zod";
import { serve } from "./databases.mts";
import { execute, recordingLogger, until } from "./support.mts";

const Job = event({ topic: "jobs", type: "job.v1", key: () => "a", data: z.string() });
const skip = Boolean(process.env.QUICK_TESTS);

test("an inbox on postgres.js moves to the new primary", { skip }, async (t) => {
  const old = await serve("postgres");
  t.after(async () => {
    old.signal("SIGCONT");
    await old.stop();
  });
  const tidings = process.env.TIDINGS_BIN || "tidings";
  await old.run((await execute(tidings, ["bridge", "outbox-sql"])).stdout);
  await old.run("create table effects (note text)");
  const standby = await serve("standby", old.port);
  t.after(standby.stop);
  const notes = () => standby.run("select note from effects order by 1");

  const url = `postgres://postgres@127.0.0.1:${old.port},127.0.0.1:${standby.port}/postgres`;
  const sql = postgresJs(url, { target_session_attrs: "read-write", connect_timeout: 2 });
  const options = { database: postgres(sql), retry: { attempts: 1 }, timeout: 8_000 };
  const ledger = service("ledger", options).on(Job, async (note, cx) => {
    await cx.db`insert into effects values (${note})`;
  });
  const node = await testNode(ledger, { logger: recordingLogger() });
  try {
    await node.publish(Job, "before");
    await until(async () => (await notes()).length === 1, 50);
    old.signal("SIGSTOP");
    await standby.run("select pg_promote()");
    await node.publish(Job, "after");
    await until(async () => (await notes()).length === 2, 50);
    assert.deepEqual(await notes(), ["after", "before"]);
  } finally {
    await sql.end({ timeout: 0 });
    await node.stop();
  }
});
