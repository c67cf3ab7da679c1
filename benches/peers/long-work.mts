// The services of `long_work.py` in TypeScript. They note their times in the file `marks`.

import { appendFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { event, run, service } from "tidings";
import { z } from "zod";

function mark(what: string, key: string, ms = Date.now()): void {
  appendFileSync("marks", `${what} ${key} ${ms}\n`);
}

function task(topic: string, kind: string) {
  const data = z.object({ key: z.string(), delay_ms: z.int() });
  return event({ topic, type: `${kind}.v1`, key: "key", data });
}

async function slow({ key }: { key: string }): Promise<void> {
  mark("slow", key);
  await sleep(100);
}

const exporter = service("exports")
  .on(task("exports", "slow"), slow)
  .on(
    task("exports", "export"),
    async ({ key }, cx) => {
      mark("export", key);
      await sleep(20_000, undefined, { signal: cx.signal }).finally(() => mark("ended", key));
    },
    { cancellable: true },
  )
  .on(task("exports", "next"), ({ key }) => mark("next", key));

const mails = service("mails")
  .on(task("mails", "slow"), slow)
  .on(task("mails", "urgent"), ({ key }) => mark("urgent", key), { priority: "high" });

const reminders = service("reminders", { state: z.int(), initial: () => 0 })
  .on(task("reminders", "slow"), slow)
  .on(task("reminders", "remind"), ({ delay_ms }, cx) => cx.setTimer("reminder", delay_ms))
  .onTimer("*", (cx, timer) => {
    mark("timer", cx.key);
    mark("due", cx.key, timer.due.getTime());
  });

await run(exporter, mails, reminders);
