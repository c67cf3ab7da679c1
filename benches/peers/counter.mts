// A counter for each key, and a service that asks several counters, for tidings. The argument is the port for progress.

import { createServer } from "node:http";
import { type Ticket, event, isTicket, run, service } from "tidings";
import { z } from "zod";

const Add = event({
  topic: "counts",
  type: "add.v1",
  key: "key",
  data: z.object({ key: z.string(), by: z.int() }),
  reply: z.int(),
});

const AddAll = event({
  topic: "sums",
  type: "add_all.v1",
  key: "key",
  data: z.object({ key: z.string(), keys: z.array(z.string()) }),
  reply: z.array(z.int()),
});

const CountsTicket = z.custom<Ticket<number[]>>(isTicket);

let handled = 0;

const counter = service("counter", { state: z.int(), initial: () => 0 }).on(Add, (add, cx) => {
  cx.state += add.by;
  handled += 1;
  return cx.state;
});

const fanOut = service("fan-out", { state: z.null(), initial: () => null })
  .on(AddAll, ({ keys }, cx) => {
    const ticket = cx.ticket("1m");
    const adds = keys.map((key) => ({ key, by: 1 }));
    cx.askAll(counter, Add, adds, "1m").withContext(ticket);
    return ticket;
  })
  .onAnswers(Add, async (answers, cx) => {
    const counts = (await answers.all()).map(({ reply }) => reply ?? 0);
    cx.replyTo(await answers.context(CountsTicket), AddAll.reply, counts);
  });

const progress = createServer((_, response) => response.end(String(handled)));
progress.listen(Number(process.argv[2]), "127.0.0.1");
await run(counter, fanOut);
progress.close();
