// The workflows of compare.py and waiting_runs.py, for tidings. The argument is the port for the tally.

import { event, run, service } from "tidings";
import { z } from "zod";
import { SLEEP_MS, runJob, serveTally } from "./three-steps.mts";

const Job = z.object({ customer: z.string(), note: z.string() });
const fields = { topic: "jobs", key: "customer", data: Job } as const;

const Order = event({ ...fields, type: "order.v1", reply: z.array(z.string()) });
const Approve = event({ ...fields, type: "approve.v1" });
const Trial = event({ ...fields, type: "trial.v1" });
const Loop = event({ ...fields, type: "loop.v1" });
const Tick = event({ ...fields, type: "tick.v1", reply: z.string() });

const jobs = service("jobs", { workers: 64 })
  .workflow(Order, { receives: [Approve] }, async (job, wf) => {
    let approval = "";
    const results = await runJob(job, async (name, call) => {
      if (name === "charge") await wf.sleep("pause", SLEEP_MS);
      if (name === "ship") approval = (await wf.receive("approval", Approve)).data.note;
      return wf.step(name, call);
    });
    return [...results, approval];
  })
  .workflow(Trial, async (_, wf) => {
    await wf.step("welcome", (key) => key);
    await wf.sleep("trial", "30d");
  })
  .workflow(Loop, { receives: [Tick] }, async (job, wf) => {
    const tick = await wf.receive("tick", Tick);
    await wf.step("work", (key) => key);
    await wf.sleep("pause", 1);
    await wf.reply(tick, job.note);
    return wf.continueAsNew({ ...job, note: String(Number(job.note) + 1) });
  });

const tally = serveTally(Number(process.argv[2]));
await run(jobs);
tally.close();
