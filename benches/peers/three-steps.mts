// The job of three steps that tidings and Restate both run, and the tally of its calls and times.

import { createHash } from "node:crypto";
import { type Server, createServer } from "node:http";

export interface Job {
  customer: string;
  note: string;
}

/** Runs a call as a durable step of the system under test. */
type Step = (name: string, call: () => Promise<string>) => PromiseLike<string>;

/** How long a workflow sleeps between its first two steps. */
export const SLEEP_MS = 10;

let tally = { calls: 0, jobMs: [] as number[] };

export async function runJob({ customer, note }: Job, step: Step): Promise<string[]> {
  const began = performance.now();
  const results: string[] = [];
  for (const name of ["reserve", "charge", "ship"]) {
    const previous = results.at(-1) ?? customer;
    const call = async () => {
      tally.calls += 1;
      return createHash("sha256").update(`${name} ${previous} ${note}`).digest("hex");
    };
    results.push(await step(name, call));
  }
  tally.jobMs.push(performance.now() - began);
  return results;
}

/** Answers each request with the tally since the request before. */
export function serveTally(port: number): Server {
  const server = createServer((_, response) => {
    response.end(JSON.stringify(tally));
    tally = { calls: 0, jobMs: [] };
  });
  return server.listen(port, "127.0.0.1");
}
