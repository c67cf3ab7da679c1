// A program in CommonJS whose handler blocks the event loop until standard input ends.

const { readFileSync, writeSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { run, service } = require("tidings");

run(
  service("counter", { timeout: process.env.BLOCKING_TIMEOUT ?? "30s" }).onAny(
    "counts",
    async () => {
      writeSync(1, "started\n");
      readFileSync(0);
      // Gives the library the chance to take the lease for expired.
      await sleep(50);
    },
  ),
);
