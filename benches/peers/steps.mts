// Jobs of three steps, for tidings. The argument is the port for the tally.

import { event, run, service } from "tidings";
import { z } from "zod";
import { runJob, serveTally } from "./three-steps.mts";

const Job = event({
  topic: "jobs",
  type: "job.v1",
  key: "customer",
  data: z.object({ customer: z.string(), note: z.string() }),
  reply: z.array(z.string()),
});

const jobs = service("jobs", { workers: 64 }).on(Job, (job, cx) =>
  runJob(job, (name, call) => cx.step(name, call)),
);

const tally = serveTally(Number(process.argv[2]));
await run(jobs);
tally.close();
