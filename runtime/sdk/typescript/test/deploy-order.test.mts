// A handler that is deployed after its publisher gets the events that its service passed over.

import assert from "node:assert/strict";
import { test } from "node:test";
import { event, service } from "tidings";
import { testNode } from "tidings/testing";
import { z } from "zod";

const names = { topic: "jobs", key: "key", data: z.object({ key: z.string() }) } as const;
const Mail = event({ ...names, type: "mail.v1" });
const Resize = event({ ...names, type: "resize.v1" });
const Crop = event({ ...names, type: "crop.v1" });

test("a late handler catches up, unless the type was ignored or the key has moved on", async (t) => {
  const node = await testNode({});
  t.after(() => node.stop());
  const old = await node.start(service("worker", { ignore: ["crop.v1"] }).on(Mail, () => {}));
  await node.publish(Resize, { key: "waiting" });
  await node.publish(Resize, { key: "moved" });
  await node.publish(Mail, { key: "moved" });
  await node.publish(Crop, { key: "ignored" });
  await node.advance("1m");
  await old.stop();

  const handled: string[] = [];
  const note = ({ key }: { key: string }) => void handled.push(key);
  await node.start(service("worker").on(Mail, note).on(Resize, note).on(Crop, note));
  await node.advance("1s");
  assert.deepEqual(handled, ["waiting"]);
  const dead = await node.deadLetters("worker");
  assert.deepEqual(
    dead.map((letter) => letter.reason),
    ["waited_too_long"],
  );
});
