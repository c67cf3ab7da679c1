// Runs the service until SIGTERM or Ctrl-C.

import { run } from "tidings";
import { totals } from "./service.mts";

await run(totals);
