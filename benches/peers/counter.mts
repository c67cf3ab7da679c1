// A counter for each key, as a service of tidings. The argument is the port for progress.

import { createServer } from "node:http";
import { event, run, service } from "tidings";
import { z } from "zod";

const Add = event({
  topic: "counts",
  type: "add.v1",
  key: "key",
  data: z.object({ key: z.string(), by: z.int() }),
  reply: z.int(),
});

let handled = 0;

const counter = service("counter", { state: z.int(), initial: () => 0 }).on(Add, (add, cx) => {
  cx.state += add.by;
  handled += 1;
  return cx.state;
});

const progress = createServer((_, response) => response.end(String(handled)));
progress.listen(Number(process.argv[2]), "127.0.0.1");
await run(counter);
progress.close();
