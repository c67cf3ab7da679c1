// The inbox and the outbox on a real PostgreSQL. Services have one attempt, so each failure shows as a dead letter.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { type TestContext, after, test } from "node:test";
import pg from "pg";
import postgresJs from "postgres";
import {
  type AnyService,
  Client,
  type DbCx,
  Fatal,
  Skip,
  type StatelessOptions,
  type Ticket,
  event,
  isTicket,
  postgres,
  service,
} from "tidings";
import { type TestNode, type TestNodeOptions, testNode } from "tidings/testing";
import { z } from "zod";
import { serve } from "./databases.mts";
import {
  Add,
  COUNT,
  Noted,
  compilePage,
  execute,
  recordingLogger,
  root,
  until,
} from "./support.mts";

type Cx = DbCx<pg.PoolClient>;

const Job = event({
  topic: "jobs",
  type: "job.v1",
  key: () => "a",
  data: z.string(),
  reply: z.int(),
});

/** Only `.ci/full` runs such a test. */
function slowTest(name: string, run: (t: TestContext) => Promise<void>): void {
  if (!process.env.QUICK_TESTS) test(name, run);
}

const tidings = (...args: string[]) => execute(process.env.TIDINGS_BIN || "tidings", args);

const server = await serve("postgres");
after(server.stop);
await server.run("create role service login");
await server.run((await tidings("bridge", "outbox-sql", "--service-role", "service")).stdout);
await server.run(
  "create table effects (note text); create table uniques (n int unique initially deferred)",
);
await server.run("grant all on effects, uniques to service");
const serviceUrl = server.url.replace("postgres@", "service@");

const effects = () => server.run("select note from effects order by 1");
const locks = (condition: string) => server.run(`select 1 from pg_locks where ${condition}`);
const note = (db: pg.PoolClient, text: string) =>
  db.query("insert into effects values ($1)", [text]);

async function noteAndEmit(text: string, cx: Cx): Promise<number> {
  await note(cx.db, text);
  cx.emit(Noted, text);
  return cx.attempt;
}

/** Its pool has one connection for eight workers, so a leaked connection stops it. */
function ledger(options: StatelessOptions = {}, connectionString = serviceUrl) {
  const pool = new pg.Pool({ connectionString, max: 1, allowExitOnIdle: true });
  return service("ledger", { database: postgres(pool), retry: { attempts: 1 }, ...options });
}

async function start(t: TestContext, services: AnyService[], options: TestNodeOptions = {}) {
  await server.run("delete from effects");
  const node = await testNode(...services, {
    outbox: server.url,
    logger: recordingLogger(),
    ...options,
  });
  t.after(() => node.stop());
  return node;
}

async function operate(node: TestNode, path: string, body?: object): Promise<any> {
  const headers = { "content-type": "application/json" };
  const response = await fetch(
    node.url + path,
    body && { method: "POST", headers, body: JSON.stringify(body) },
  );
  assert.ok(response.ok, await response.clone().text());
  return response.json();
}

function versionOf(name: string): string {
  return JSON.parse(readFileSync(`${root}/node_modules/${name}/package.json`, "utf8")).version;
}

test("two keys that share an id get their own effects and replies", async (t) => {
  const key = (name: string) => name;
  const Bill = event({ topic: "bills", type: "bill.v1", key, data: z.string(), reply: z.string() });
  const billing = ledger().on(Bill, async (name, cx) => {
    await noteAndEmit(name, cx);
    return name;
  });
  // The first outcome is discarded, so each reply comes from the inbox.
  const node = await start(t, [billing], { repeatEveryEvent: true });
  const id = "invoice-1";
  for (const name of ["ada", "bob", "ada", "bob"]) {
    assert.equal(await node.ask(billing, Bill, name, { id }), name);
    await assert.rejects(node.ask(billing, Bill, "cy", { id }), { name: "IdInUse", status: 409 });
    await node.advance("15m");
  }
  assert.deepEqual(await effects(), ["ada", "bob"]);
  const [first, second] = (await operate(node, "/v1/topics/notes/events")).events;
  assert.notEqual(first.id, second.id);
});

test("bridged records that share an id and a key are each handled once", async (t) => {
  const Result = event({ topic: "results", type: "result.v1", key: null, data: z.string() });
  const node = await start(t, [ledger().on(Result, noteAndEmit)]);
  for (const name of ["ada", "bob", "bob"]) {
    await node.publish(Result, name, { id: "e1", headers: { "tidings-record": name } });
    await node.advance("15m");
  }
  assert.deepEqual(await effects(), ["ada", "bob"]);
});

test("through PgBouncer, a repeat changes nothing, and two sources may share an id", async (t) => {
  const bouncer = await serve("pgbouncer", server.port);
  t.after(bouncer.stop);
  const pooled = ledger({ propagate: ["tenant"] }, bouncer.url).on(Job, noteAndEmit);
  const node = await start(t, [pooled], { repeatEveryEvent: true });
  for (const source of ["east", "west", "east"]) {
    const headers = { source, Tenant: "acme", "other\0": "x", causationid: "6" };
    assert.ok(!(await node.publish(Job, source, { id: "7", headers })).isDuplicate);
    await node.advance("15m");
  }
  // The first outcome is discarded, so the reply comes from the inbox.
  assert.equal(await node.ask(pooled, Job, "asked"), 1);
  assert.deepEqual(await node.published(Noted), ["east", "west", "asked"]);
  assert.deepEqual(await effects(), ["asked", "east", "west"]);
  const [first] = (await operate(node, "/v1/topics/notes/events")).events;
  assert.equal(first.id, "5c30aece-263b-8caf-a78e-2c2446e8973a");
  assert.deepEqual(Object.fromEntries(first.headers), {
    causationid: "7",
    source: "ledger",
    causationrounds: "881f22f1:1",
    Tenant: "acme",
  });
});

test("a repeat defers its request again, and replies to its tickets again", async (t) => {
  const data = z.custom<Ticket<number>>(isTicket);
  const Passed = event({ topic: "passed", type: "passed.v1", key: null, data });
  const deferring = ledger()
    .on(Job, (_, cx) => {
      const ticket = cx.ticket("1h");
      cx.emit(Passed, ticket);
      return ticket;
    })
    .on(Passed, async (ticket, cx) => {
      await note(cx.db, "replied");
      cx.replyTo(ticket, Job.reply, 7);
    });
  // The first outcome of each event is discarded, so both acks come from the inbox.
  const node = await start(t, [deferring], { repeatEveryEvent: true });
  assert.equal(await node.ask(deferring, Job, ""), 7);
  assert.deepEqual(await effects(), ["replied"]);
});

slowTest(
  "a kill between commit and ack doubles nothing, and loses neither event nor reply",
  async (t) => {
    const node = await start(t, []);
    const successor = () => ledger().on(Add, (_, cx) => noteAndEmit("again", cx));
    // Only a service that exists can be asked.
    await (await node.start(successor())).stop();
    const reply = node.ask("ledger", Add, { key: "a", by: 1 }, { timeout: "100s" });
    const env = { TIDINGS_CLIENT__SERVER: node.url };
    const killed = execute(process.execPath, [`${import.meta.dirname}/killed.mts`, server.url], {
      env,
      signal: t.signal,
    });
    await assert.rejects(killed, { signal: "SIGKILL" });
    await node.start(successor());
    assert.equal(await reply, 42);
    assert.deepEqual([await node.published(Noted), await effects()], [["killed"], ["killed"]]);
  },
);

slowTest("a handler waits for the late commit or the rollback of an earlier attempt", async (t) => {
  const node = await start(t, [ledger().on(Job, noteAndEmit)]);
  const earlier = await server.pool.connect();
  t.after(() => earlier.release(true));
  for (const end of ["commit", "rollback"]) {
    await earlier.query(`begin; insert into tidings.inbox values ('ledger', 'jobs', '', '${end}')`);
    await node.publish(Job, end, { id: end });
    await until(async () => (await locks("not granted")).length > 0);
    await earlier.query(end);
    await node.settle();
  }
  assert.deepEqual(await effects(), ["rollback"]);
});

test("the outbox keeps the bytes of a payload and of its key", async (t) => {
  const copying = ledger().on(Job.withoutReply(), (_, cx) => {
    for (const key of [cx.key, "other"])
      cx.emitRaw("copies", { type: "copy.v1", key, data: Buffer.from([0, 255]) });
  });
  const node = await start(t, [copying]);
  await node.publish(Job, "", { headers: { "kafka-key-encoding": "hex" } });
  await node.settle();
  const copies = (await operate(node, "/v1/topics/copies/events")).events.map((copy: any) => [
    copy.data_base64,
    Object.fromEntries(copy.headers)["kafka-key-encoding"],
  ]);
  assert.deepEqual(copies, [
    ["AP8=", "hex"],
    ["AP8=", undefined],
  ]);
});

test("only a transaction that the handler has left intact is acknowledged", async (t) => {
  const ignoring =
    (...statements: string[]) =>
    async (cx: Cx) => {
      for (const sql of statements) await cx.db.query(sql).catch(() => {});
    };
  const outside = "insert into effects values ('outside')";
  const conflict = "do $$ begin raise serialization_failure; end $$";
  let nConflicts = 0;
  let loan!: pg.PoolClient;
  // The successes in between keep the circuit breaker closed.
  const cases: Record<string, [(cx: Cx) => unknown, RegExp?]> = {
    caught: [ignoring("select 1 / 0"), /handler caught an SQL error/],
    commit: [ignoring("/* a tag */ COMMIT", outside), /has ended/],
    rollback: [ignoring("rollback", outside), /has ended/],
    savepoint: [ignoring("savepoint a", outside, "select 1 / 0", "rollback to a")],
    hiddenCommit: [(cx) => cx.db.query("select 1; end"), /must not commit/],
    hiddenRollback: [ignoring("select 1; rollback", outside), /has ended/],
    deferred: [ignoring("insert into uniques values (1), (1)"), /uniques_n_key/],
    conflict: [(cx) => ++nConflicts < 3 && cx.db.query(conflict)],
    endlessConflict: [(cx) => cx.db.query(conflict), /serialization_failure/],
    parameters: [(cx) => cx.db.query("select 1", [1]), /supplies 1 parameters/],
    refused: [(cx) => cx.emit(Noted, "", { headers: { Source: "" } }), /is set by tidings/],
    skip: [() => Promise.reject(new Skip())],
    release: [(cx) => (loan = cx.db).release()],
  };
  const handle = async (name: string, cx: Cx) => {
    await noteAndEmit(name, cx);
    await cases[name]![0](cx);
  };
  const node = await start(t, [ledger().on(Job.withoutReply(), handle)]);
  await node.publishAll(Job, Object.keys(cases));
  const dead = await node.deadLetters();
  for (const [name, [, error = /^$/]] of Object.entries(cases))
    assert.match(dead.find(({ event }) => event.data === name)?.message ?? "", error);
  await assert.rejects(loan.query(outside), /has ended/);
  assert.deepEqual(await node.published(Noted), ["savepoint", "conflict", "release"]);
  assert.deepEqual(await effects(), ["conflict", "release", "savepoint"]);
});

test("after a timeout or a lost lease, a handler holds no lock and cannot write", async (t) => {
  const loans: pg.PoolClient[] = [];
  const mayEnd = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
  const stubborn = async (_: unknown, cx: Cx) => {
    const call = loans.push(cx.db);
    await note(cx.db, `call ${call}`);
    await mayEnd[call - 1]?.promise;
  };
  const node = await start(t, [
    ledger({ timeout: "10m" })
      .on(Add.withoutReply(), stubborn, { timeout: 300 })
      .on(Job.withoutReply(), stubborn),
  ]);
  const isLocked = async () => (await locks("relation = 'effects'::regclass")).length > 0;
  await node.publish(Add, { key: "b", by: 1 });
  await until(() => loans.length === 1);
  const isOverdue = async () =>
    /goes on after its timeout/.test(JSON.stringify(await operate(node, "/v1/instances")));
  await until(isOverdue, 50);
  await until(async () => !(await isLocked()), 50);
  await assert.rejects(note(loans[0]!, "late"), /has ended/);
  mayEnd[0]!.resolve();
  assert.match((await node.deadLetters())[0]!.message, /timeout of 300 ms/);
  await node.publish(Job, "");
  await until(() => loans.length === 2 && isLocked());
  await tidings("--server", node.url, "service", "restart", "ledger");
  await until(async () => !(await isLocked()), 50);
  for (const loan of loans) await assert.rejects(note(loan, "late"), /has ended/);
  mayEnd[1]!.resolve();
  await node.advance("1m");
  assert.deepEqual(await effects(), ["call 3"]);
});

test("a statement behind a migration ends soon after its handler, whatever the server allows", async (t) => {
  const patient = `${serviceUrl}?options=-c%20statement_timeout%3D10min`;
  const node = await start(t, [ledger({ timeout: 300 }, patient).on(Job, noteAndEmit)]);
  const migration = await server.pool.connect();
  try {
    await migration.query("begin; lock table effects");
    await node.publish(Job, "behind the lock");
    await node.advance("1m");
    assert.match((await node.deadLetters())[0]!.message, /timeout of 300 ms/);
    // PostgreSQL does not notice the cut connection, so each attempt would cost it a backend.
    await until(async () => (await locks("not granted")).length === 0, 100);
  } finally {
    migration.release(true);
  }
});

slowTest(
  "a slow statement is the fault of its handler, and a wait for the pool is not",
  async (t) => {
    const pool = new pg.Pool({ connectionString: serviceUrl, max: 1, allowExitOnIdle: true });
    const options = { database: postgres(pool), retry: { attempts: 1 }, timeout: 200 };
    const slow = service("ledger", options).on(Job.withoutReply(), (_, cx) => {
      cx.db.query("select pg_sleep(60)").catch(() => {});
    });
    const node = await start(t, [slow]);
    const only = await pool.connect();
    await node.publish(Job, "");
    await until(async () => (await operate(node, "/v1/services/ledger")).unavailable, 200);
    only.release();
    await node.advance("1m");
    assert.match((await node.deadLetters())[0]!.message, /timeout of 200 ms/);
  },
);

test("outages make no dead letters, name their causes, and end no process", async (t) => {
  const handle = async (text: string, cx: Cx) => {
    if (text === "first" && cx.attempt === 1) await server.crash();
    return noteAndEmit(text, cx).catch(() => Promise.reject(new Fatal("the event is blamed")));
  };
  await server.run("delete from tidings.relay");
  const node = await start(t, [ledger().on(Job, handle)], { outbox: undefined });
  const expectCause = async (cause: RegExp) => {
    await node.advance("10s");
    assert.match(JSON.stringify((await operate(node, "/v1/services/ledger")).unavailable), cause);
  };
  await node.publish(Job, "first");
  await expectCause(/ECONNREFUSED/).finally(server.start);
  await expectCause(/\[outbox.NAME\]/);
  await server.run("alter table tidings.inbox rename to missing");
  await expectCause(/tidings bridge outbox-sql/);
  await server.run("alter table tidings.missing rename to inbox");
  await server.run("insert into tidings.relay (name) values ('tidings-serve-test')");
  await node.advance("10s");
  await server.run("select pg_terminate_backend(pid) from pg_stat_activity where query = 'commit'");
  assert.equal(await node.ask("ledger", Job, "stale"), 1);
  assert.deepEqual(await effects(), ["first", "stale"]);
});

slowTest("batches, reactions, catch-alls and ticks get transactions", async (t) => {
  const sizes: number[] = [];
  let isFixed = false;
  const sink = ledger({ batch: { size: 5, wait: "1s" } })
    .onBatch(
      Job.withoutReply(),
      async (items, cx) => {
        sizes.push(items.length);
        for (const item of items) {
          await note(cx.db, item.data);
          if (item.data === "skip") item.fail(new Skip());
          if (item.data === "bad" && !isFixed) item.fail(new Fatal());
        }
      },
      { onDeadLetter: (_, __, cx) => note(cx.db, "reaction") },
    )
    .cron("yearly", "0 2 1 1 *", (_, cx) => cx.emit(Noted, "later", { delay: "1h" }))
    .onAny("notes", (text, cx) => note(cx.db, String(text)));
  const node = await start(t, [sink], { repeatEveryEvent: true });
  await node.publishAll(Job, ["1", "skip", "2", "bad", "3"]);
  await node.settle();
  await operate(node, "/v1/schedules/ledger.yearly/run", {});
  await node.advance("30m");
  assert.deepEqual(sizes.slice(0, 2), [5, 2]);
  assert.deepEqual(await effects(), ["1", "2", "3", "reaction"]);
  isFixed = true;
  await operate(node, "/v1/services/ledger/dead/redrive", { all: true });
  await node.advance("31m");
  assert.deepEqual(await effects(), ["1", "2", "3", "bad", "later", "reaction"]);
});

test("within publishes at the commit, and needs a transaction but no node", async (t) => {
  const List = event({ topic: "lists", type: "list.v1", key: null, data: z.array(z.int()) });
  const node = await start(t, []);
  const cutOff = new Client({
    server: "http://127.0.0.1:1",
    timeout: 100,
    logger: recordingLogger(),
  });
  const within = await server.pool.connect();
  await within.query("set role service");
  t.after(() => within.release(true));
  t.after(() => cutOff.close());
  for (const wrong of [within, server.pool, undefined as never])
    await assert.rejects(node.publish(List, [], { within: wrong }), { name: "TransactionError" });
  await within.query("begin");
  const unawaited = assert.rejects(node.publish(List, [0], { within }), {
    name: "TransactionError",
  });
  await Promise.all([within.query("rollback"), unawaited]);
  for (const end of ["rollback", "commit"]) {
    await within.query("begin");
    await cutOff.publish(List, [], { within });
    await assert.rejects(node.publish(Noted, "x".repeat(2 ** 20), { within }), /exceed 1048576/);
    assert.equal(await node.publish(List, [1], { within, id: end }), end);
    await within.query(end);
  }
  assert.deepEqual(await node.published(List), [[], [1]]);
  await until(() =>
    node.publishRaw("lists", { type: "list.v1", data: "" }).then(
      () => false,
      ({ status }) => status === 422,
    ),
  );
});

test("after a caught error, pg 8.23.1 commits nothing in silence, and postgres.js 4.3.0 throws", async (t) => {
  assert.deepEqual([versionOf("pg"), versionOf("postgres")], ["8.23.1", "4.3.0"]);
  const [client, sql] = [await server.pool.connect(), postgresJs(server.url)];
  t.after(() => Promise.all([client.release(true), sql.end()]));
  await assert.rejects(client.query("begin; select 1 / 0"));
  assert.equal((await client.query("commit")).command, "ROLLBACK");
  await assert.rejects(sql.begin((sql) => sql`select 1 / 0`.catch(() => {})));
});

test("pg 8.23.1 and postgres.js 4.3.0 change a json parameter, but not $1::text::json", async (t) => {
  const sql = postgresJs(server.url);
  t.after(() => sql.end());
  const withPg = async (cast: string, value: unknown) =>
    (await server.pool.query(`select $1::${cast}::text as json`, [value])).rows[0].json;
  assert.equal(await withPg("json", []), "{}");
  await assert.rejects(withPg("json", [1]), { code: "22P02" });
  assert.equal(await withPg("text::json", "[1]"), "[1]");
  const [row] = await sql`select ${"[1]"}::json::text as twice, ${"[1]"}::text::json::text as once`;
  assert.deepEqual({ ...row }, { twice: '"[1]"', once: "[1]" });
});

test("a service that cannot commit once is refused", () => {
  const database = postgres(server.pool);
  // @ts-expect-error: the types refuse it too.
  assert.throws(() => service("a", { ...COUNT, database }), /cannot commit together/);
  assert.throws(() => service("a", { broadcast: true, database }), /cannot broadcast/);
  // @ts-expect-error: a client is no pool.
  assert.throws(() => postgres(new pg.Client()), /takes a pg Pool/);
});

slowTest("the code of docs/recipes/inbox.md compiles and works", async (t) => {
  const cwd = await compilePage(t, "recipes/inbox.md");
  await server.run("create table payments (order_id text, cents int)");
  const { PATH, TIDINGS_BIN } = process.env;
  const env = { PATH, TIDINGS_BIN, DATABASE_URL: server.url };
  const { stdout } = await execute(process.execPath, ["payment.test.mjs"], {
    cwd,
    env,
    signal: t.signal,
  });
  assert.match(stdout, /pass 1/);
});
