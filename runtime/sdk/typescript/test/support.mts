// The event types and helpers that the tests share.

import { setTimeout as sleep } from "node:timers/promises";
import { type Logger, event } from "tidings";
import { z } from "zod";

export const Add = event({
  topic: "counts",
  type: "add.v1",
  key: "key",
  data: z.object({ key: z.string(), by: z.int() }),
  reply: z.int(),
});

export const Noted = event({ topic: "notes", type: "noted.v1", key: null, data: z.string() });

export const COUNT = { state: z.int(), initial: () => 0 };

export function recordingLogger(): Logger & { text: string } {
  const record = (fields: object, message: string) => {
    logger.text += `${message} ${JSON.stringify(fields)}\n`;
  };
  const logger = { text: "", debug: record, info: record, warn: record, error: record };
  return logger;
}

export async function until(isDone: () => unknown): Promise<void> {
  const deadline = performance.now() + 60_000;
  while (!(await isDone())) {
    if (performance.now() > deadline) throw new Error(`still false after a minute: ${isDone}`);
    await sleep(5);
  }
}
