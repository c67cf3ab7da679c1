// The event types and helpers that the tests share.

import { execFile } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { resolve } from "node:path";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { type Logger, event } from "tidings";
import { z } from "zod";

export const root = resolve(import.meta.dirname, "../../../..");
export const execute = promisify(execFile);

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

export async function until(isDone: () => unknown, pauseMs = 5): Promise<void> {
  const deadline = performance.now() + 60_000;
  while (!(await isDone())) {
    if (performance.now() > deadline) throw new Error(`still false after a minute: ${isDone}`);
    await sleep(pauseMs);
  }
}

export function folder(t: TestContext): string {
  const path = mkdtempSync(`${tmpdir()}/tidings-`);
  t.after(() => rmSync(path, { recursive: true }));
  return path;
}

/** Compiles the code of a page into a folder. The first line of each block names its file. */
export async function compilePage(t: TestContext, name: string): Promise<string> {
  const cwd = mkdtempSync(`${tmpdir()}/tidings-`);
  t.after(() => rmSync(cwd, { recursive: true }));
  symlinkSync(`${root}/node_modules`, `${cwd}/node_modules`);
  for (const [, code] of readFileSync(`${root}/docs/${name}`, "utf8").matchAll(
    /```ts\n(.*?)```/gs,
  )) {
    writeFileSync(`${cwd}/${/^\/\/ (\S+)/.exec(code!)![1]}`, code!);
  }
  const compilerOptions = {
    strict: true,
    module: "nodenext",
    target: "es2024",
    skipLibCheck: true,
    rewriteRelativeImportExtensions: true,
  };
  writeFileSync(`${cwd}/tsconfig.json`, JSON.stringify({ compilerOptions }));
  await execute("tsc", { cwd });
  return cwd;
}
