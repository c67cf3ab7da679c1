// Generated workflows under crashes and mixed versions.
//
// Each run matches an uninterrupted run whose steps finish in the same order, or pauses without an extra effect.
// `REPLAY_CASES` and `REPLAY_SEED` choose the cases.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import { type Workflow, event, service, start } from "tidings";
import { testNode } from "tidings/testing";
import { z } from "zod";
import { recordingLogger } from "./support.mts";

const N_CASES = Number(process.env["REPLAY_CASES"] ?? 48);
const FIRST_SEED = Number(process.env["REPLAY_SEED"] ?? 1);
const CASES_AT_ONCE = 48;
const CRASHES_MAX = 5;
const ROUNDS_MAX = 12;

const fields = { topic: "cases", key: "key", data: z.object({ key: z.string() }) } as const;
const Start = event({ ...fields, type: "start.v1", reply: z.array(z.string()) });
const Go = event({ ...fields, type: "go.v1" });
const Never = event({ ...fields, type: "never.v1" });

const BLOCKS = ["step", "gather", "race", "pool", "nested", "sleep", "receive", "select"] as const;
const CHANGES = ["none", "patched", "rename", "add", "added", "remove"] as const;

type Wf = Pick<
  Workflow<typeof Start, typeof Go | typeof Never>,
  "step" | "sleep" | "receive" | "select" | "patched"
>;

/** Performs a step's call. A renamed step has the same `effect`. */
type Perform = (effect: string, argument: string, key: string) => Promise<string>;

function randomFrom(seed: number): (below: number) => number {
  let state = Math.imul(seed, 0x9e3779b1);
  return (below) => {
    state = (state + 0x6d2b79f5) | 0;
    let mixed = Math.imul(state ^ (state >>> 15), state | 1);
    mixed ^= mixed + Math.imul(mixed ^ (mixed >>> 7), mixed | 61);
    return ((mixed ^ (mixed >>> 14)) >>> 0) % below;
  };
}

class Case {
  readonly seed: number;
  readonly random: (below: number) => number;
  readonly blocks: (typeof BLOCKS)[number][];
  readonly change: (typeof CHANGES)[number];
  /** The effect whose step the second version changes. */
  readonly changed: string;
  /** Each effect's distinct calls, as their idempotency keys and arguments. */
  readonly effects = new Map<string, Map<string, string>>();
  /** The effects, in the order in which their calls returned. */
  readonly finished: string[] = [];
  #nCrashes = 0;

  constructor(seed: number) {
    this.seed = seed;
    const random = (this.random = randomFrom(seed));
    this.blocks = Array.from({ length: 3 + random(5) }, () => BLOCKS[random(BLOCKS.length)]!);
    this.change = CHANGES[random(CHANGES.length)]!;
    const index = random(this.blocks.length);
    const isInBranch = this.blocks[index] === "gather" && this.change === "rename";
    this.changed = isInBranch ? `${index}${"ab"[random(2)]}` : `${index} after`;
  }

  get title(): string {
    return `seed ${this.seed}: ${this.blocks.join(", ")}; ${this.change} at "${this.changed}"`;
  }

  readonly mayCrash = (): void => {
    if (this.#nCrashes === CRASHES_MAX || this.random(14) > 0) return;
    this.#nCrashes += 1;
    throw new Error("crash");
  };

  readonly perform: Perform = async (effect, argument, key) => {
    await sleep(this.random(4) * 8);
    this.mayCrash();
    this.effects.set(effect, (this.effects.get(effect) ?? new Map()).set(key, argument));
    this.finished.push(effect);
    return effect;
  };

  /** Returns what the function has seen, on which its later steps depend. */
  async run(wf: Wf, isNew: boolean, perform: Perform, mayCrash: () => void): Promise<string[]> {
    const seen: string[] = [];
    const plain = (effect: string, name = effect, added = false) => {
      const argument = seen.join();
      return wf.step(name, (key) => perform(effect, argument, key), { added });
    };
    const step = async (effect: string): Promise<unknown> => {
      if (!isNew || effect !== this.changed) return plain(effect);
      if (this.change === "remove") return;
      if (this.change.startsWith("add")) await plain("extra", "extra", this.change === "added");
      const isRenamed =
        this.change === "rename" || (this.change === "patched" && (await wf.patched("patch")));
      return plain(effect, isRenamed ? `${effect} v2` : effect);
    };
    for (const [index, block] of this.blocks.entries()) {
      const names = [..."abc"].map((letter) => `${index}${letter}`);
      if (block === "gather") {
        const branch = async (name: string) => {
          await step(name);
          seen.push(name);
          if (name !== names[0]) seen.push(await plain(`${name} next`));
        };
        await Promise.all(names.map(branch));
      } else if (block === "race") {
        const winner = await Promise.race(names.map((name) => plain(`${name} racer`)));
        seen.push(await plain(`${index} book`, `book ${winner}`), winner);
      } else if (block === "pool") {
        const running = new Set<Promise<unknown>>();
        for (const name of [...names, `${index}d`]) {
          const job: Promise<unknown> = plain(name).then(
            () => (seen.push(name), running.delete(job)),
          );
          if (running.add(job).size === 2) await Promise.race(running);
        }
        await Promise.all(running);
      } else if (block === "nested") {
        const outer = wf.step(`${index} outer`, () => plain(`${index} inner`));
        await Promise.all([outer, plain(names[0]!)]);
      } else if (block === "select") {
        const [a, b] = [plain(`${names[0]} racer`), plain(`${names[1]} racer`)];
        seen.push((await wf.select(`${index} steps`, { a, b })).value);
        const never = wf.receive(`${index} never`, Never);
        seen.push((await wf.select(`${index}`, { never, nap: wf.sleep(`${index} nap`, 1) })).name);
      } else if (block === "sleep") await wf.sleep(`${index}`, 1);
      else if (block === "receive") await wf.receive(`${index}`, Go);
      mayCrash();
      await step(`${index} after`);
    }
    return seen;
  }

  /** Runs the first version in memory, without a replay. Its steps finish in the order that the real ones did. */
  async runUninterrupted(): Promise<{ result: string[]; effects: Map<string, string> }> {
    const effects = new Map<string, string>();
    const pending = new Map<string, () => void>();
    const perform: Perform = (effect, argument) => {
      effects.set(effect, argument);
      return new Promise((resolve) => pending.set(effect, () => resolve(effect)));
    };
    const wf = {
      step: async (_: string, call: (key: string) => unknown) => call(""),
      sleep: async () => {},
      receive: (name: string) => new Promise((resolve) => name.endsWith("never") || resolve(0)),
      select: (_: string, branches: Record<string, Promise<unknown>>) =>
        Promise.race(
          Object.entries(branches).map(async ([name, one]) => ({ name, value: await one })),
        ),
    } as unknown as Wf;
    let result: string[] | undefined;
    void this.run(wf, false, perform, () => {}).then((seen) => (result = seen));
    // A loser may never have finished, and neither may a removed step.
    const placeOf = (effect: string) => {
      const place = this.finished.indexOf(effect);
      return place < 0 && effect.endsWith("racer") ? this.finished.length : place;
    };
    for (await nextTurn(); !result; await nextTurn()) {
      const [first] = [...pending.keys()].sort((a, b) => placeOf(a) - placeOf(b));
      pending.get(first!)!();
      pending.delete(first!);
    }
    return { result, effects };
  }

  async check(result: string[] | undefined): Promise<void> {
    const expected = await this.runUninterrupted();
    for (const [effect, calls] of this.effects) {
      assert.equal(calls.size, 1, `"${effect}" took effect ${calls.size} times`);
      if (effect === "extra" || effect.endsWith("inner")) continue;
      assert.equal([...calls.values()][0], expected.effects.get(effect), `"${effect}" differs`);
    }
    if (!result) return assert.match(this.change, /^(rename|add|remove)$/, "the run is stuck");
    assert.deepEqual(result, expected.result);
    for (const effect of expected.effects.keys()) {
      const isOptional =
        effect.endsWith("racer") || (this.change === "remove" && effect === this.changed);
      assert.ok(isOptional || this.effects.has(effect), `"${effect}" was lost`);
    }
  }
}

test("a replay takes the path that the run took before, or pauses", async (t) => {
  const cases = new Map<string, Case>();
  // The short timeout also shortens the time for which a new step waits before it diverges.
  const options = { receives: [Go, Never], timeout: "4s", retry: { first: 1, last: 1 } } as const;
  const generated = service("generated", { workers: CASES_AT_ONCE })
    .workflow(Start, options, ({ key }, wf) => {
      const one = cases.get(key)!;
      return one.run(wf, one.random(2) === 0, one.perform, one.mayCrash);
    })
    .around(async (cx, next) => {
      await next();
      cases.get(cx.key)!.mayCrash();
    });
  const node = await testNode();
  // An instance of the test node would record every step at once.
  const instance = start(generated, { server: node.url, logger: recordingLogger() });
  t.after(() => instance.stop().then(() => node.stop()));
  await instance.whenReady();

  const failures: string[] = [];
  let nPaused = 0;
  for (let first = 0; first < N_CASES; first += CASES_AT_ONCE) {
    const length = Math.min(CASES_AT_ONCE, N_CASES - first);
    const begin = async (_: unknown, index: number) => {
      const one = new Case(FIRST_SEED + first + index);
      const key = String(one.seed);
      cases.set(key, one);
      const run = await node.startWorkflow(generated, Start, { key });
      for (const block of one.blocks) if (block === "receive") await run.signal(Go, { key });
      return { one, run, status: "running" };
    };
    const runs = await Promise.all(Array.from({ length }, begin));
    const open = () => runs.filter(({ status }) => status !== "completed");
    for (let round = 0; round < ROUNDS_MAX && open().length > 0; round++) {
      await node.advance("15s");
      for (const item of open()) item.status = await item.run.status();
    }
    for (const { one, run, status } of runs) {
      const result = status === "completed" ? await run.result() : undefined;
      await one.check(result).catch((error) => failures.push(`${one.title}: ${error.message}`));
      if (!result) nPaused += 1;
      if (!result) await run.cancel({ force: true });
    }
  }
  t.diagnostic(`${N_CASES} cases: ${nPaused} paused, ${failures.length} wrong`);
  assert.deepEqual(failures, []);
});
