// Cron schedules on the real binary, whose time the tests advance.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { Fatal, type Tick, service } from "tidings";
import { testNode } from "tidings/testing";
import { recordingLogger } from "./support.mts";

const DAY_MS = 86_400_000;

const node = await testNode({ logger: recordingLogger() });
after(() => node.stop());

test("each day has one tick in its zone", async () => {
  const ticks: Tick[] = [];
  const dead: string[] = [];
  await node.start(
    service("reports")
      .cron("nightly", "0 2 * * *", { zone: "Asia/Tokyo" }, (tick) => ticks.push(tick))
      .cron("broken", "@daily", { onDeadLetter: (tick) => dead.push(tick.name) }, () => {
        throw new Fatal("no paper");
      }),
  );
  await node.advance("3d");
  // Real time passes too, and may bring a fourth tick.
  const days = ticks.map(({ due }) => (due.getTime() - ticks[0]!.due.getTime()) / DAY_MS);
  assert.deepEqual(days.slice(0, 3), [0, 1, 2]);
  assert.match(ticks[0]!.dueLocal, /T02:00:00\+09:00$/);
  assert.deepEqual(dead.slice(0, 3), ["broken", "broken", "broken"]);
});

test("a wrong expression stops the start", async () => {
  const wrong = service("wrong").cron("often", "0/15 * * * *", () => {});
  await assert.rejects(node.start(wrong), /did you mean "\*\/15 /);
});
