// A renamed optional field stops the side that renamed it, and no handler takes its default.

import assert from "node:assert/strict";
import { test } from "node:test";
import { event, service } from "tidings";
import { testNode } from "tidings/testing";
import { z } from "zod";
import { Noted, recordingLogger, until } from "./support.mts";

const names = { topic: "orders", type: "order.v1", key: null } as const;
const [cents, optional] = [z.int(), z.int().optional()];
const Old = event({ ...names, data: z.object({ cents, discount: optional }) });
const Renamed = event({ ...names, data: z.object({ cents, rebate: optional }) });
const Both = event({ ...names, data: z.object({ cents, discount: optional, rebate: optional }) });

function billing(type: typeof Old | typeof Renamed | typeof Both, charges: number[]) {
  return service("billing").on(type as typeof Both, ({ cents, discount, rebate }) => {
    charges.push(cents - (rebate ?? discount ?? 0));
  });
}

test("a publisher fails until the handler knows both names", async (t) => {
  const [charges, logger] = [[] as number[], recordingLogger()];
  const node = await testNode({ logger });
  t.after(() => node.stop());
  const order = { cents: 1000, rebate: 300 };
  const old = await node.start(billing(Old, charges));
  await node.start(service("shop").on(Noted, (_, cx) => cx.emit(Renamed, order)));
  await node.publish(Old, { cents: 1000, discount: 300 });
  await assert.rejects(node.publish(Renamed, order), {
    code: "T0326",
    message: /billing reads #\/data\/discount/,
  });
  await node.publish(Noted, "order");
  await until(() => logger.text.includes("#/data/rebate"));
  assert.equal((await node.published(Both)).length, 1);

  await old.stop();
  await node.start(billing(Both, charges));
  await node.publish(Renamed, order);
  await node.advance("1m");
  assert.deepEqual(charges, [700, 700, 700]);
});

test("a handler that renames it gets no event", async (t) => {
  const charges: number[] = [];
  const node = await testNode({ logger: recordingLogger() });
  t.after(() => node.stop());
  await (await node.start(billing(Old, charges))).stop();
  await node.publish(Old, { cents: 1000, discount: 300 });
  await assert.rejects(node.start(billing(Renamed, charges)), /billing reads #\/data\/rebate/);
  assert.deepEqual(charges, []);
});
