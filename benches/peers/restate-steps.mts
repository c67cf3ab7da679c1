// Jobs of three steps, as a service of Restate. The arguments are the ports for Restate and for the tally.

import * as http2 from "node:http2";
import { createRequire } from "node:module";
import type * as Restate from "@restatedev/restate-sdk";
import { type Job, runJob, serveTally } from "./three-steps.mts";

// Unlike `import`, `require` also searches NODE_PATH, so Restate can be installed outside the checkout.
const restate: typeof Restate = createRequire(import.meta.url)("@restatedev/restate-sdk");

function run(ctx: Restate.Context, job: Job) {
  return runJob(job, (name, call) => ctx.run(name, call));
}

const services = [restate.service({ name: "jobs", handlers: { run } })];
const [port, tallyPort] = process.argv.slice(2).map(Number);
http2.createServer(restate.createEndpointHandler({ services })).listen(port, "127.0.0.1");
serveTally(tallyPort);
