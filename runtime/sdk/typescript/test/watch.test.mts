// A watcher gets each change once and in order, through outages, and takes nothing from the client's other calls.

import assert from "node:assert/strict";
import { once } from "node:events";
import { Readable } from "node:stream";
import { after, suite, test } from "node:test";
import { Client, type Update, history, service, start, toSse } from "tidings";
import { testNode } from "tidings/testing";
import { z } from "zod";
import { ScriptedNode, problem } from "./scripted-node.mts";
import { Add, COUNT, execute, recordingLogger, restartable, until } from "./support.mts";

const KEEP = 100;
const Added = history({ change: z.int(), keep: KEEP });

/** Adding 0 deletes the key. */
function newCounter() {
  return service("counter", COUNT).on(Add, ({ by }, cx) => {
    if (by === 0) cx.deleteState();
    else cx.append(Added, by);
    return (cx.state += by);
  });
}

const counter = newCounter();
const node = await testNode(counter);
after(() => node.stop());

async function addAll(key: string, amounts: number[]): Promise<void> {
  const events = amounts.map((by) => ({ key, by }));
  await node.publishAll(Add, events);
  await node.settle();
}

/** The next updates, as `KIND NUMBER: CONTENT`. */
async function take(updates: AsyncIterator<Update<unknown, unknown>>, count: number) {
  const texts = [];
  while (texts.length < count) {
    const { value: update } = await updates.next();
    texts.push(`${update.kind} ${update.number}: ${update.value ?? update.state}`);
  }
  return texts;
}

const DONE = { done: true, value: undefined };
const upTo = (last: number) => Array.from({ length: last }, (_, index) => index + 1);

suite("a watcher", () => {
  test("gets the state, and then each change and the state that follows", async () => {
    const updates = node.history(counter, "live", Added).watch({ after: "" });
    assert.deepEqual(await take(updates, 1), ["state 0: undefined"]);
    const waiting = take(updates, 2);
    await addAll("live", [5]);
    assert.deepEqual(await waiting, ["change 1: 5", "state 1: 5"]);
    await addAll("live", [6, 7]);
    assert.deepEqual(await take(updates, 3), ["change 2: 6", "change 3: 7", "state 3: 18"]);
  });

  test("resumes after a position or a number", async () => {
    await addAll("resumed", [1, 2, 3]);
    const added = node.history(counter, "resumed", Added);
    const [, second] = await added.range();
    for (const after of [second!.position, 2, "2"])
      assert.deepEqual(await take(added.watch({ after }), 2), ["change 3: 3", "state 3: 6"]);
    assert.deepEqual(await take(added.watch({ after: 0 }), 1), ["change 1: 1"]);
    assert.deepEqual(await take(added.watch({ after: null }), 1), ["state 3: 6"]);
  });

  test("is reset after trimming and after deletion", async () => {
    await addAll("reset", [1]);
    const updates = node.history(counter, "reset", Added).watch();
    assert.deepEqual(await take(updates, 1), ["state 1: 1"]);
    await addAll("reset", Array(KEEP + 1).fill(1));
    assert.deepEqual(await take(updates, 1), ["reset 102: 102"]);
    await addAll("reset", [0]);
    assert.deepEqual(await take(updates, 1), ["reset 0: undefined"]);
    await addAll("reset", [4]);
    assert.deepEqual(await take(updates, 2), ["change 1: 4", "state 1: 4"]);
    await addAll("reset", [0, 8, 9]);
    assert.deepEqual(await take(updates, 1), ["reset 2: 17"]);
  });

  test("of the state skips to the latest one", async () => {
    await addAll("latest", [1]);
    const updates = node.watch(counter, "latest");
    assert.deepEqual(await take(updates, 1), ["state 1: 1"]);
    await addAll("latest", [2, 3]);
    assert.deepEqual(await take(updates, 1), ["state 3: 6"]);
    await addAll("latest", [0]);
    assert.deepEqual(await take(updates, 1), ["state 0: undefined"]);
  });

  test("throws what a retry cannot fix", async () => {
    await addAll("wrong", [1]);
    await assert.rejects(node.watch("nobody", "a").next(), { status: 409 });
    await assert.rejects(node.watch(counter, "a", { after: "x" }).next(), { status: 400 });
    const texts = service("counter", { state: z.string(), initial: () => "" });
    await assert.rejects(node.watch(texts, "wrong").next(), { name: "DataError" });
  });

  for (const transport of ["auto", "http"] as const) {
    test(`misses and repeats nothing while its node restarts: ${transport}`, async (t) => {
      const server = await restartable(t);
      const logger = recordingLogger();
      const options = { server: server.url, token: "test", transport, logger, timeout: 60_000 };
      const instance = start(newCounter(), options);
      const { client } = instance;
      try {
        await instance.whenReady();
        const seen: number[] = [];
        const watching = (async () => {
          for await (const update of client.history(counter, "a", Added).watch({ after: 0 })) {
            assert.notEqual(update.kind, "reset");
            if (update.kind === "change" && seen.push(update.value) === 30) break;
          }
        })();
        for (const by of upTo(30)) {
          await client.publish(Add, { key: "a", by });
          if (by !== 10 && by !== 20) continue;
          await until(() => seen.length > by - 5);
          await server.stop(by === 10 ? "SIGKILL" : "SIGTERM");
          server.start();
        }
        await watching;
        assert.deepEqual(seen, upTo(30));
      } finally {
        client.close();
        await instance.stop();
        await server.stop();
      }
    });
  }

  test("among 1,200 holds up no publish or ask", async () => {
    const client = new Client({ server: node.url, token: "test", timeout: "1m" });
    const watchers = upTo(1_200).map(() => client.history(counter, "crowd", Added).watch());
    await Promise.all(watchers.map((updates) => updates.next()));
    const waiting = Promise.all(watchers.map((updates) => take(updates, 1)));
    await client.publish(Add, { key: "other", by: 1 });
    assert.equal(await client.ask(counter, Add, { key: "crowd", by: 3 }), 3);
    assert.deepEqual((await waiting).flat(), Array(1_200).fill("change 1: 3"));
    client.close();
  });

  test("keeps its process alive only until its loop ends", async () => {
    const program = `
      const { Client } = require("tidings");
      (async () => {
        for await (const { state } of new Client().watch("counter", "alive")) {
          console.log(state);
          if (state) break;
        }
      })();`;
    const options = { cwd: import.meta.dirname, env: { TIDINGS_CLIENT__SERVER: node.url } };
    const running = execute(process.execPath, ["-e", program], options);
    await once(running.child.stdout!, "data");
    await addAll("alive", [2]);
    assert.equal((await running).stdout, "undefined\n2\n");
  });
});

suite("a watcher's requests", () => {
  const stateAt = (position: string) => ({ kind: "state", position, number: 0 });

  test("outlast outages, skip unknown kinds, and pause with the consumer", async (t) => {
    const scripted = await ScriptedNode.listen(t);
    const responses: ReturnType<typeof scripted.intercept>[] = [
      problem(503, "no leader"),
      [429, { code: "T0214", retry: "same", detail: "busy" }],
      [404, "a proxy without a backend"],
      [200, { updates: [] }],
      [200, { updates: [{ kind: "future", position: "p1", number: 0 }] }],
      [200, { updates: [stateAt("p2"), stateAt("p3")] }],
      problem(403, "forbidden"),
    ];
    scripted.intercept = () => responses.shift()!;
    const updates = new Client({ server: scripted.url }).watch("counter", "a");
    assert.equal((await updates.next()).value.position, "p2");
    assert.equal((await updates.next()).value.position, "p3");
    assert.equal(responses.length, 1);
    await assert.rejects(updates.next(), { status: 403 });
    const afters = scripted.requests.map(({ path }) => path.split("&after=")[1]);
    assert.deepEqual(afters.slice(-3), [undefined, "p1", "p3"]);
  });

  test("take a socket for each 500, which closes with its last watcher", async (t) => {
    const scripted = await ScriptedNode.listen(t);
    scripted.intercept = ({ path }) => (path.includes("/updates") ? "hang" : [200, { offset: 0 }]);
    const client = new Client({ server: scripted.url });
    const watchers = upTo(1_001).map(() => client.watch("counter", "a"));
    const waiting = watchers.map((updates) => updates.next());
    await until(() => scripted.requests.length >= 1_001);
    await client.publishRaw("notes", { type: "a.v1", data: 1 });
    const bySocket = Map.groupBy(scripted.requests, ({ socket }) => socket);
    assert.deepEqual([...bySocket.values()].map(({ length }) => length).sort(), [1, 1, 500, 500]);

    const nOpen = () => scripted.sockets.filter((ws) => ws.readyState === ws.OPEN).length;
    await watchers.at(-1)!.return!();
    await until(() => nOpen() === 3);
    client.close();
    assert.deepEqual(await Promise.all(waiting), Array(1_001).fill(DONE));
    await until(() => nOpen() === 0);
  });

  test("end with a signal, with a destroyed stream, and during an outage", async (t) => {
    const scripted = await ScriptedNode.listen(t);
    scripted.intercept = () => "hang";
    const logger = recordingLogger();
    const client = new Client({ server: scripted.url, logger });
    assert.deepEqual(await client.watch("a", "a", { signal: AbortSignal.abort() }).next(), DONE);

    const controller = new AbortController();
    const waiting = client.watch("a", "a", { signal: controller.signal }).next();
    await until(() => scripted.requests.length === 1);
    controller.abort();
    assert.deepEqual(await waiting, DONE);

    const stream = Readable.from(client.watch("a", "a")).resume();
    await until(() => scripted.requests.length === 2);
    await once(stream.destroy(), "close");

    scripted.intercept = () => problem(503, "no leader");
    const retrying = client.watch("a", "a").next();
    await until(() => /watchers get no updates.*no leader/.test(logger.text));
    client.close();
    assert.deepEqual(await retrying, DONE);
  });
});

test("a server-sent event has one line of JSON, in the reader's own types", async (t) => {
  const Tags = z.codec(z.array(z.string()), z.set(z.string()), {
    decode: (tags) => new Set(tags),
    encode: (tags) => [...tags],
  });
  const upgrade = (_: number, tag: unknown) => new Set([String(tag)]);
  const tagged = service("tagged", {
    state: Tags,
    initial: () => new Set<string>(),
    version: 2,
    upgrade,
  });
  const change = { number: 1, position: "p2", time: "2027-01-01T00:00:00Z", version: 1 };
  const updates = [
    { kind: "state", position: "p1", number: 0, state: { version: 1, value: "a\nb" } },
    { kind: "change", position: "p2", number: 1, change: { ...change, value: ["c"] } },
    { kind: "reset", position: "p3", number: 0 },
  ];
  const scripted = await ScriptedNode.listen(t);
  scripted.intercept = () => [200, { updates }];
  const tags = new Client({ server: scripted.url }).history(tagged, "a", history({ change: Tags }));
  const seen = await Readable.from(tags.watch()).take(3).toArray();
  assert.deepEqual(seen.map(toSse), [
    'event: state\nid: p1\ndata: ["a\\nb"]\n\n',
    'event: change\nid: p2\ndata: ["c"]\n\n',
    "event: reset\nid: p3\ndata: null\n\n",
  ]);
  assert.match(toSse({ ...seen[1], value: 2n ** 60n }), /^data: 1152921504606846976$/m);
});
