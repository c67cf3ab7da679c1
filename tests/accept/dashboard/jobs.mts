// A service whose jobs stop where a test wants to look at them.

import { setTimeout as sleep } from "node:timers/promises";
import { event, Fatal, run, service } from "tidings";
import { z } from "zod";

const data = z.object({ user: z.string(), mode: z.enum(["hang", "fail", "finish", "purge"]) });
const Export = event({ topic: "exports", type: "export.requested.v1", key: "user", data });

function refuseTheArchive(): never {
  throw new Fatal("the archive is broken");
}

const options = { state: z.object({ exports: z.int() }), initial: () => ({ exports: 0 }) };
const exporter = service("exporter", { ...options, timeout: "10m" })
  .on(Export, async ({ mode }, cx) => {
    await cx.step("query", () => `rows for ${mode}`);
    if (mode === "fail") refuseTheArchive();
    cx.progress(3, 4, "packing");
    await cx.step("zip", async () => {
      if (mode === "hang") await sleep(600_000, undefined, { signal: cx.signal });
      return "done.zip";
    });
    cx.state = { exports: cx.state.exports + 1 };
    cx.setTimer("remind", "2h");
    if (mode === "purge") cx.setTimer("purge", "1ms");
  })
  .onTimer("purge", refuseTheArchive)
  .onTimer("remind", () => {});

await run(exporter);
