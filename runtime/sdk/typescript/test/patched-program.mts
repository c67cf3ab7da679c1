// Two versions of an order workflow. As a program, it prints its first charge's idempotency key, and dies in that call.

import { writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { event, run, service } from "tidings";
import { z } from "zod";

const fields = { topic: "orders", key: "key", data: z.object({ key: z.string() }) } as const;
export const Order = event({ ...fields, type: "order.v1", reply: z.string() });
export const Packed = event({ ...fields, type: "packed.v1" });

export function orders(version: string, onCharge: (order: string, key: string) => unknown) {
  return service("orders", { workers: 2 }).workflow(
    Order,
    { receives: [Packed] },
    async (_, wf) => {
      const isNew = version === "new" && (await wf.patched("new bank"));
      const name = isNew ? "charge card" : "charge";
      await wf.step(name, async (key) => void (await onCharge(wf.key, key)));
      await wf.receive("packed", Packed);
      return name;
    },
  );
}

if (process.argv[1] === import.meta.filename) {
  const { VERSION = "", KILL_AFTER_MS } = process.env;
  await run(
    orders(VERSION, async (_, key) => {
      writeSync(1, key);
      if (Number(KILL_AFTER_MS) > 0) await sleep(Number(KILL_AFTER_MS));
      process.kill(process.pid, "SIGKILL");
    }),
  );
}
