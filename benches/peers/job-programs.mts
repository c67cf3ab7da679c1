// The workers and publishers of `jobs.py` in TypeScript, which work like those of `job_programs.py`.

import { randomBytes, randomInt } from "node:crypto";
import { renameSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const RATE = 100;
const N_WARM_UP = Number(process.env.N_WARM_UP);
const N_JOBS = Number(process.env.N_JOBS);
const [library, role, port] = process.argv.slice(2);

interface Job {
  number: number;
  customer: string;
  note: string;
  sentNs: number;
}

const nowNs = () => Number(process.hrtime.bigint());
const noise = randomBytes(4096).toString("hex");
const handled: object[] = [];

function makeJob(number: number): Job {
  const start = randomInt(4096);
  const note = noise.slice(start, start + randomInt(80, 480));
  return { number, customer: `c${randomInt(100_000)}`, note, sentNs: nowNs() };
}

function handle({ number, sentNs }: Job): void {
  handled.push({ number, sent_ns: sentNs, latency_ns: nowNs() - sentNs });
  if (handled.length < N_JOBS) return;
  writeFileSync("handled.new", JSON.stringify(handled));
  renameSync("handled.new", "handled");
}

async function publishAll(publish: (job: Job) => Promise<unknown>): Promise<void> {
  for (let number = 0; number < N_WARM_UP; number++) await publish(makeJob(number));
  const began = performance.now();
  for (let idx = 0; idx < N_JOBS - N_WARM_UP; idx++) {
    if (idx === RATE / 2) writeFileSync("warm", "");
    await sleep(Math.max(0, began + (idx * 1000) / RATE - performance.now()));
    await publish(makeJob(N_WARM_UP + idx));
  }
}

async function withTidings(): Promise<void> {
  process.env.TIDINGS_CLIENT__SERVER = `http://127.0.0.1:${port}`;
  const { Client, event, run, service } = await import("tidings");
  const { z } = await import("zod");
  const Job = event({
    topic: "jobs",
    type: "job.v1",
    key: "customer",
    data: z.object({ number: z.int(), customer: z.string(), note: z.string(), sentNs: z.number() }),
  });
  if (role === "worker") return run(service("jobs").on(Job, async (job) => handle(job)));
  const client = new Client();
  await publishAll((job) => client.publish(Job, job));
}

async function withBullmq(): Promise<void> {
  // Only `require` looks in NODE_PATH.
  const { Queue, Worker } = createRequire(import.meta.url)("bullmq");
  const connection = { host: "127.0.0.1", port: Number(port) };
  if (role === "worker") {
    new Worker("jobs", async (job: { data: Job }) => handle(job.data), { connection });
    return;
  }
  const queue = new Queue("jobs", { connection });
  await publishAll((job) => queue.add("job", job, { removeOnComplete: true }));
}

await (library === "tidings" ? withTidings() : withBullmq());
