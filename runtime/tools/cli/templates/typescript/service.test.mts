// Tests the service with a real node.

import assert from "node:assert/strict";
import { test } from "node:test";
import { testNode } from "tidings/testing";
import { OrderPlaced, TotalChanged, totals } from "./service.mts";

test("orders add up", async (t) => {
  // Each handler runs twice, as it can after a crash.
  const node = await testNode(totals, { repeatEveryEvent: true });
  t.after(() => node.stop());
  await node.publish(OrderPlaced, { customer: "ada", cents: 950 });
  await node.publish(OrderPlaced, { customer: "ada", cents: 50 });
  await node.settle();

  const cents = (await node.published(TotalChanged)).map((total) => total.cents);
  assert.deepEqual(cents, [950, 1000]);
});
