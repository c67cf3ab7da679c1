// Three steps, a sleep and a signal, as a Restate workflow. The arguments are the ports for Restate and for the tally.

import * as http2 from "node:http2";
import { createRequire } from "node:module";
import type * as Restate from "@restatedev/restate-sdk";
import { type Job, SLEEP_MS, runJob, serveTally } from "./three-steps.mts";

// Unlike `import`, `require` also searches NODE_PATH, so Restate can be installed outside the checkout.
const restate: typeof Restate = createRequire(import.meta.url)("@restatedev/restate-sdk");

async function run(ctx: Restate.WorkflowContext, job: Job) {
  let approval = "";
  const results = await runJob(job, async (name, call) => {
    if (name === "charge") await ctx.sleep(SLEEP_MS);
    if (name === "ship") approval = await ctx.promise<string>("approval");
    return ctx.run(name, call);
  });
  return [...results, approval];
}

async function approve(ctx: Restate.WorkflowSharedContext, { note }: Job) {
  await ctx.promise<string>("approval").resolve(note);
}

const services = [restate.workflow({ name: "orders", handlers: { run, approve } })];
const [port, tallyPort] = process.argv.slice(2).map(Number);
http2.createServer(restate.createEndpointHandler({ services })).listen(port, "127.0.0.1");
serveTally(tallyPort);
