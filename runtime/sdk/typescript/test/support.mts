// The event types and helpers that the tests share.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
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

/** Starts a program whose handler blocks its event loop until standard input ends. */
export function startBlocking(t: TestContext, node: { url: string }, variables: object = {}) {
  const env = { TIDINGS_CLIENT__SERVER: node.url, TIDINGS_LOG__LEVEL: "error", ...variables };
  const child = spawn(process.execPath, [`${import.meta.dirname}/blocking.cjs`], {
    env,
    stdio: ["pipe", "pipe", "inherit"],
  });
  t.after(() => child.kill("SIGKILL"));
  return child;
}

export function folder(t: TestContext): string {
  const path = mkdtempSync(`${tmpdir()}/tidings-`);
  t.after(() => rmSync(path, { recursive: true }));
  return path;
}

/** A node that keeps its port and its data through restarts. */
export async function restartable(t: TestContext) {
  const free = createServer().listen(0, "127.0.0.1");
  await once(free, "listening");
  const { port } = free.address() as AddressInfo;
  await once(free.close(), "close");
  const args = ["serve", "--port", String(port), "--data", folder(t)];
  let stop: (signal: NodeJS.Signals) => Promise<unknown>;
  const start = () => {
    const child = spawn(process.env.TIDINGS_BIN || "tidings", args, { stdio: "ignore" });
    const ended = once(child, "exit");
    stop = (signal) => (child.kill(signal), ended);
  };
  start();
  return {
    url: `http://127.0.0.1:${port}`,
    start,
    stop: (signal: NodeJS.Signals = "SIGTERM") => stop(signal),
  };
}

/**
 * Joins the blocks of a page into files. A first line such as `// events.mts` starts a file.
 * Each line keeps its number, so errors point into the page. A block marked `ts,ignore` is left out.
 */
export function filesOfPage(page: string): Map<string, string> {
  const text = readFileSync(`${root}/docs/${page}`, "utf8");
  const files = new Map<string, string>();
  let name = page.replace("/", "-").replace(/md$/, "mts");
  for (const block of text.matchAll(/^```(?:ts|typescript)\n((?:\/\/ (\S+\.mts)\n)?.*?)^```/gms)) {
    name = block[2] ?? name;
    const code = files.get(name) ?? "";
    const gap = text.slice(0, block.index).split("\n").length + 1 - code.split("\n").length;
    files.set(name, code + "\n".repeat(gap) + block[1]);
  }
  return files;
}

/** Compiles the code of a page into a folder. */
export function compilePage(t: TestContext, ...pages: string[]): Promise<string> {
  return compile(t, new Map(pages.flatMap((page) => [...filesOfPage(page)])));
}

/** Compiles files, given by their names, into a folder. */
export async function compile(t: TestContext, files: Map<string, string>): Promise<string> {
  const cwd = mkdtempSync(`${tmpdir()}/tidings-`);
  t.after(() => rmSync(cwd, { recursive: true }));
  symlinkSync(`${root}/node_modules`, `${cwd}/node_modules`);
  for (const [name, code] of files) writeFileSync(`${cwd}/${name}`, code);
  const compilerOptions = {
    strict: true,
    module: "nodenext",
    target: "es2024",
    skipLibCheck: true,
    rewriteRelativeImportExtensions: true,
  };
  writeFileSync(`${cwd}/tsconfig.json`, JSON.stringify({ compilerOptions }));
  await execute("tsc", { cwd }).catch((error) => assert.fail(error.stdout || error));
  return cwd;
}
