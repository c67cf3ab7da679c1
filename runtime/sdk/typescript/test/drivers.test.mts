// The guarantees of the inbox and the outbox with each driver. In each test, every driver has a service on one node.

import assert from "node:assert/strict";
import { type TestContext, after, test } from "node:test";
import { drizzle } from "drizzle-orm/node-postgres";
import { pgTable, text } from "drizzle-orm/pg-core";
import {
  type Client,
  type DbCx,
  Fatal,
  type StatelessOptions,
  event,
  postgres,
  service,
} from "tidings";
import { type TestNode, type TestNodeOptions, testCx, testNode } from "tidings/testing";
import { z } from "zod";
import { serve } from "./databases.mts";
import { type Driver, drivers } from "./drivers.mts";
import { Noted, compilePage, execute, recordingLogger, until } from "./support.mts";

const isQuick = Boolean(process.env.QUICK_TESTS);
const prismaFolder = `${import.meta.dirname}/prisma`;
if (!isQuick) drivers.prisma = (await import(`${prismaFolder}/driver.mts`)).prisma;
const names = Object.keys(drivers);

/** Only `.ci/full` runs such a test. */
function slowTest(name: string, run: (t: TestContext) => Promise<void>): void {
  if (!isQuick) test(name, run);
}

const Job = event({ topic: "jobs", type: "job.v1", key: () => "a", data: z.string() });
const Asked = event({
  topic: "asked",
  type: "asked.v1",
  key: null,
  data: z.string(),
  reply: z.object({ snake_case: z.array(z.string()) }),
});

const server = await serve("postgres");
after(server.stop);
const tidings = process.env.TIDINGS_BIN || "tidings";
await server.run((await execute(tidings, ["bridge", "outbox-sql"])).stdout);
await server.run(`
  create table effects (note_text text);
  create table parts (note_text text);
  create table uniques (n int unique initially deferred)`);

type Cx = DbCx<object>;

/** A driver, with the operations of a handler. */
class Subject {
  readonly name: string;
  readonly driver: Driver;

  constructor(name: string, url: string) {
    this.name = name;
    this.driver = drivers[name]!(url);
  }

  /** It has one attempt, so each failure shows as a dead letter. */
  service(options: StatelessOptions = {}) {
    const { database } = this.driver;
    return service(this.name, { database, retry: { attempts: 1 }, ...options });
  }

  async run(db: object, sql: string) {
    await this.driver.run(db, sql);
  }

  async note(db: object, text: string) {
    await this.driver.note(db, `${this.name} ${text}`);
  }

  async noteAndEmit(text: string, cx: Cx) {
    await this.note(cx.db, text);
    cx.emit(Noted, `${this.name} ${text}`);
  }
}

async function start(
  t: TestContext,
  serviceOf: (subject: Subject) => ReturnType<Subject["service"]>,
  { url = server.url, ...options }: TestNodeOptions & { url?: string } = {},
) {
  await server.run("truncate effects, parts, tidings.inbox");
  const subjects = names.map((name) => new Subject(name, url));
  const services = subjects.map(serviceOf);
  const logger = recordingLogger();
  const node = await testNode(...services, { outbox: server.url, logger, ...options });
  t.after(async () => {
    await node.stop();
    await Promise.all(subjects.map(({ driver }) => driver.end()));
  });
  return { node, subjects };
}

const ofAll = (...texts: string[]) =>
  names.flatMap((name) => texts.map((text) => `${name} ${text}`)).sort();
const effects = async () => (await server.run("select note_text from effects")).sort();
const count = async (rows: string) => (await server.run(`select from ${rows}`)).length;

async function assertCommitted(node: TestNode, ...texts: string[]) {
  assert.deepEqual((await node.published(Noted)).sort(), ofAll(...texts));
  assert.deepEqual(await effects(), ofAll(...texts));
}

async function get(node: TestNode, path: string): Promise<any> {
  return (await fetch(node.url + path)).json();
}

async function assertUnavailable(node: TestNode, cause: RegExp) {
  await node.advance("10s");
  for (const name of names) {
    const { unavailable } = await get(node, `/v1/services/${name}`);
    assert.match(`${name}: ${JSON.stringify(unavailable)}`, cause);
  }
}

test("through PgBouncer, a repeat changes nothing, and replies and bytes stay as they are", async (t) => {
  const bouncer = await serve("pgbouncer", server.port);
  const { node } = await start(
    t,
    (subject) =>
      subject.service().on(Asked, async (text, cx) => {
        await subject.noteAndEmit(text, cx);
        cx.emitRaw("bytes", { type: "bytes.v1", data: Uint8Array.of(0, 255) });
        return { snake_case: [`'"\\ é`, "2026-01-01T00:00:00Z"] };
      }),
    { url: bouncer.url, repeatEveryEvent: true },
  );
  t.after(bouncer.stop);
  // The first outcome is discarded, so the reply comes from the inbox.
  for (const name of names) {
    const reply = await node.ask(name, Asked, name, { headers: { source: '{"a_b":1}' } });
    assert.deepEqual(reply, { snake_case: [`'"\\ é`, "2026-01-01T00:00:00Z"] }, name);
  }
  await assertCommitted(node, ...names);
  const { events } = await get(node, "/v1/topics/bytes/events");
  assert.deepEqual(new Set(events.map((event: any) => event.data_base64)), new Set(["AP8="]));
});

test("only a transaction that the handler has left intact is acknowledged", async (t) => {
  type Step = (subject: Subject, db: object) => Promise<unknown>;
  const ignoring =
    (...statements: string[]): Step =>
    async (subject, db) => {
      for (const sql of statements) await subject.run(db, sql).catch(() => {});
    };
  const outside = "insert into effects values ('outside')";
  const conflict = "do $$ begin raise serialization_failure; end $$";
  const conflicted = new Set<Subject>();
  const leftovers = new Map<Subject, object>();
  const savepoint: Step = async (subject, db) => {
    const { savepoint } = subject.driver;
    const steps = [outside, "select 1 / 0"];
    if (!savepoint) return ignoring("savepoint a", ...steps, "rollback to a")(subject, db);
    const undone = savepoint(db, async (inner) => {
      for (const sql of steps) await subject.run(inner, sql);
    });
    await assert.rejects(Promise.resolve(undone));
  };
  // The successes in between keep the circuit breaker closed.
  const cases: Record<string, [Step, RegExp?]> = {
    caught: [ignoring("select 1 / 0"), /handler caught an SQL error/],
    thrown: [(subject, db) => subject.run(db, "select 1 / 0"), /division by zero/],
    commit: [ignoring("/* a tag */ COMMIT", outside), /has ended/],
    savepoint: [savepoint],
    rollback: [ignoring("rollback", outside), /has ended/],
    hiddenRollback: [ignoring("select 1; rollback", outside), /has ended/],
    quoted: [(subject, db) => subject.run(db, "select '; commit', $a$; rollback$a$")],
    hiddenCommit: [(subject, db) => subject.run(db, "select 1; end"), /must not commit/],
    deferred: [ignoring("insert into uniques values (1), (1)"), /unique/i],
    conflict: [
      async (subject, db) =>
        !conflicted.has(subject) && conflicted.add(subject) && subject.run(db, conflict),
    ],
    endlessConflict: [(subject, db) => subject.run(db, conflict), /serialization_failure/],
    kept: [async (subject, db) => leftovers.set(subject, db)],
  };
  const { node } = await start(t, (subject) =>
    subject.service().on(Job, async (name, cx) => {
      await subject.noteAndEmit(name, cx);
      await cases[name]![0](subject, cx.db);
    }),
  );
  await node.publishAll(Job, Object.keys(cases));
  const dead = await node.deadLetters();
  for (const service of names) {
    for (const [name, [, error = /^$/]] of Object.entries(cases)) {
      const { message = "" } =
        dead.find((it) => it.service === service && it.event.data === name) ?? {};
      assert.match(message, error, `${service}, ${name}: ${message}`);
    }
  }
  for (const [subject, db] of leftovers) await assert.rejects(subject.run(db, outside));
  await assertCommitted(node, "savepoint", "quoted", "conflict", "kept");
});

slowTest("a conflict at the commit repeats the transaction", async (t) => {
  await server.run(`
    create table contested (name text);
    create function conflict() returns trigger language plpgsql as
      'begin raise serialization_failure; end';
    create constraint trigger conflict after insert on contested initially deferred
      for each row execute function conflict()`);
  const { node } = await start(t, (subject) => {
    let nCalls = 0;
    return subject.service().on(Job, async (text, cx) => {
      await subject.noteAndEmit(`${text} ${++nCalls}`, cx);
      if (nCalls === 1) await subject.run(cx.db, "insert into contested values ('')");
    });
  });
  await node.publish(Job, "call");
  await assertCommitted(node, "call 2");
});

test("after a timeout, a handler holds neither a lock nor a connection, and cannot write", async (t) => {
  const mayEnd = Promise.withResolvers<void>();
  const leftovers = new Map<Subject, object>();
  const { node } = await start(t, (subject) =>
    subject.service({ timeout: "1s" }).on(Job, async (text, cx) => {
      await subject.noteAndEmit(text, cx);
      if (text !== "stubborn") return;
      leftovers.set(subject, cx.db);
      await mayEnd.promise;
    }),
  );
  await node.publish(Job, "stubborn");
  await until(() => leftovers.size === names.length);
  for (const [subject, db] of leftovers) {
    // This needs the only connection, on which a late statement would then run.
    await subject.driver.transaction(() => assert.rejects(subject.note(db, "late"), subject.name));
  }
  await until(async () => (await count("pg_locks where relation = 'effects'::regclass")) === 0, 50);
  mayEnd.resolve();
  await node.publish(Job, "next");
  await node.advance("1m");
  const messages = (await node.deadLetters()).map(({ message }) => message);
  assert.equal(messages.filter((text) => /timeout of 1000 ms/.test(text)).length, names.length);
  await assertCommitted(node, "next");
});

slowTest("an operation that outlasts its handler commits nothing", async (t) => {
  let nTimeouts = 0;
  let nEnded = 0;
  const { node } = await start(t, (subject) =>
    subject.service({ timeout: 500 }).on(Job, (text, cx) => {
      cx.signal.addEventListener("abort", () => nTimeouts++);
      return subject.noteAndEmit(text, cx).finally(() => nEnded++);
    }),
  );
  const migration = await server.pool.connect();
  t.after(() => migration.release(true));
  await migration.query("begin; lock table effects");
  await node.publish(Job, "behind the lock");
  await until(() => nTimeouts === names.length);
  // The statements go on, since the server ends them only a second later.
  await migration.query("rollback");
  await until(() => nEnded === names.length);
  await assertCommitted(node);
  assert.equal(await count("parts"), 0);
});

test("outages use no attempts, name their causes, and end no process", async (t) => {
  const mayGoOn = Promise.withResolvers<void>();
  let nCalls = 0;
  const { node } = await start(
    t,
    (subject) =>
      subject.service().on(Job, async (text, cx) => {
        nCalls++;
        await mayGoOn.promise;
        await subject.noteAndEmit(text, cx).catch(() => Promise.reject(new Fatal("blamed")));
      }),
    { outbox: undefined },
  );
  await server.run(
    "insert into tidings.relay (name) select '' except select '' from tidings.relay",
  );
  await node.publish(Job, "first");
  await until(() => nCalls === names.length);
  await server.crash();
  mayGoOn.resolve();
  await assertUnavailable(node, /cannot connect/).finally(server.start);
  await server.run("alter table tidings.inbox rename to missing");
  await assertUnavailable(node, /tidings bridge outbox-sql/);
  const disconnect = () =>
    server.run(`select pg_terminate_backend(pid, 10000) from pg_stat_activity
      where backend_type = 'client backend' and pid <> pg_backend_pid()`);
  // The sessions keep this setting, like connections that lead to a former primary.
  await server.run("alter role postgres set default_transaction_read_only = on");
  await disconnect();
  await server.run("begin read write; alter table tidings.missing rename to inbox; commit");
  await assertUnavailable(node, /read-only/).finally(() =>
    server.run("begin read write; alter role postgres reset all; commit"),
  );
  await node.advance("10s");
  await disconnect();
  await node.publish(Job, "stale");
  await node.settle();
  assert.deepEqual(await node.deadLetters(), []);
  assert.deepEqual(await effects(), ofAll("first", "stale"));
  await server.run("begin read write; truncate tidings.outbox; commit");
});

slowTest(
  "a batch runs again without its failed item, and a reaction gets a transaction",
  async (t) => {
    const { node } = await start(t, (subject) =>
      subject.service({ batch: { size: 3, wait: "1s" } }).onBatch(
        Job,
        async (items, cx) => {
          for (const item of items) {
            await subject.note(cx.db, item.data);
            if (item.data === "bad") item.fail(new Fatal());
          }
        },
        { onDeadLetter: (_, __, cx) => subject.note(cx.db, "reaction") },
      ),
    );
    await node.publishAll(Job, ["1", "bad", "2"]);
    await node.advance("1m");
    assert.deepEqual(await effects(), ofAll("1", "2", "reaction"));
  },
);

test("within takes each open transaction as it is, and nothing else", async (t) => {
  let client: Client;
  const { node, subjects } = await start(t, (subject) =>
    subject.service().on(Job, async (text, cx) => {
      await subject.note(cx.db, text);
      await client.publish(Noted, `${subject.name} ${text}`, { within: cx.db });
    }),
  );
  client = node;
  await node.publish(Job, "handler");
  await node.settle();
  for (const subject of subjects) {
    const { driver, name } = subject;
    const write = async (within: object, text: string) => {
      await subject.note(within, text);
      await node.publish(Noted, `${name} ${text}`, { within });
    };
    const failing = async (within: object) => {
      await write(within, "undone");
      throw new Error("undo");
    };
    let ended!: object;
    await driver.transaction(async (within) => {
      await write((ended = within), "committed");
      if (driver.savepoint) await assert.rejects(async () => driver.savepoint!(within, failing));
    });
    await assert.rejects(async () => driver.transaction(failing), /undo/);
    const refused = (within: object, message: RegExp) =>
      assert.rejects(node.publish(Noted, "", { within }), { name: "TransactionError", message });
    await refused(ended, /has ended/);
    await refused(driver.pool, /is a pool/);
    await refused({}, /takes a pg, .* transaction/);
    assert.throws(() => postgres(ended as never), { name: "PlanError" }, name);
    // A `Queryable` has no way to name the code of an error that lacks the usual fields.
    if (name === "handmade") continue;
    await server.run("alter table tidings.outbox rename to missing");
    await assert
      .rejects(async () => driver.transaction((within) => write(within, "")), /outbox-sql/)
      .finally(() => server.run("alter table tidings.missing rename to outbox"));
  }
  await assertCommitted(node, "handler", "committed");
});

test("an event scheduled within a transaction is published on time, if that commits", async (t) => {
  const { node, subjects } = await start(t, (subject) => subject.service().on(Job, () => {}));
  await node.advance("2m");
  for (const { driver, name } of subjects) {
    const remind = (text: string) => async (within: object) => {
      await node.schedule(Noted, `${name} ${text}`, { within, delay: "1m" });
      if (text === "undone") throw new Error("undo");
    };
    await driver.transaction(remind("committed"));
    await assert.rejects(async () => driver.transaction(remind("undone")), /undo/);
  }
  assert.deepEqual(await node.published(Noted), []);
  await node.advance("1m");
  assert.deepEqual((await node.published(Noted)).sort(), ofAll("committed"));
});

test("a suspended attempt rolls back and frees its connection, and no step can use it", async (t) => {
  const { node } = await start(t, (subject) =>
    subject.service().on(Job, async (text, cx) => {
      const { db } = cx;
      const { name, driver } = subject;
      if (text === "inside") await cx.step("invoice", (): unknown => driver.note(db, "lost"));
      await subject.noteAndEmit(text, cx);
      const ship = async () => void (await cx.step(name, () => 1, { attempts: 2 }));
      await (driver.savepoint ? driver.savepoint(db, ship) : ship());
    }),
  );
  for (const name of names) node.failStep(name, { times: 1 });
  await node.publishAll(Job, ["retried", "inside"]);
  await node.advance("5s");
  await assertCommitted(node, "retried");
  for (const name of names) {
    assert.equal(node.stepCalls(name), 2);
    const [dead] = await node.deadLetters(name);
    assert.match(dead!.message, /cannot use the inbox transaction inside the step "invoice"/);
  }
});

test("a step can return the result of a Drizzle insert", async () => {
  const parts = pgTable("parts", { note_text: text() });
  const db = drizzle(server.pool);
  const saved = await testCx().step("save", () => db.insert(parts).values({ note_text: "a" }));
  assert.equal(saved.rowCount, 1);
});

test("an adapter that bypasses its transaction claims no event", async (t) => {
  const database = postgres<null>({ transact: (work) => work(null, server.pool) });
  await server.run("truncate tidings.inbox");
  const wrong = service("wrong", { database }).on(Job, () => {});
  const node = await testNode(wrong, { logger: recordingLogger() });
  t.after(() => node.stop());
  await node.publish(Job, "");
  await node.advance("10s");
  assert.match(JSON.stringify(await get(node, "/v1/services/wrong")), /outside of its transaction/);
  assert.equal(await count("tidings.inbox"), 0);
});

slowTest("the types of Prisma reach the handler, and the outbox's examples compile", async (t) => {
  await execute("tsc", { cwd: prismaFolder });
  await compilePage(t, "recipes/outbox.md");
});
