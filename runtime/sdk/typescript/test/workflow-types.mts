// The compiler checks this file: workflows infer their types, and reject mistakes. It never runs.

import { type AskFailed, type Client, event, service } from "tidings";
import { z } from "zod";
import { Add, COUNT, Noted } from "./support.mts";

const Keyed = z.object({ key: z.string() });
const Stop = event({ topic: "t", type: "stop.v1", key: "key", data: Keyed });
const Quote = event({
  topic: "t",
  type: "quote.v1",
  key: "key",
  data: Keyed.extend({ sku: z.string() }),
  reply: z.enum(["low", "high"]),
});

service("typed", COUNT).workflow(Add, { receives: [Stop, Quote] }, async (add, wf) => {
  const signal = await wf.receive("any", [Stop, Quote]);
  // @ts-expect-error: only a quote has this field
  signal.data.sku;
  if (signal.type === Quote.type) {
    await wf.reply(signal, signal.data.sku ? "low" : "high");
    // @ts-expect-error: the wrong reply
    await wf.reply(signal, 1);
  } else {
    // @ts-expect-error: it is not a request
    await wf.reply(signal, "low");
  }
  // @ts-expect-error: it may time out
  (await wf.receive("timed", Stop, { timeout: "1d" })).data;
  // @ts-expect-error: it is not in `receives`
  await wf.receive("other", Noted);
  // @ts-expect-error: it declares no reply
  await wf.ask("ask", "other", Stop, add);
  (await wf.askAllSettled("all", "other", Add, [add])) satisfies (number | AskFailed)[];
  const quote = wf.ask("quote", "other", Add, add);
  const first = await wf.select("first", { quote, stop: wf.receive("stop", Stop) });
  // @ts-expect-error: it may be the quote
  first.value.data;
  if (first.name === "quote") first.value satisfies number;
  else await quote.cancel();
  (await wf.join(quote, wf.sleep("nap", 1), wf.uuid("id"))) satisfies [number, void, string];
  // @ts-expect-error: a date needs a schema
  await wf.once("date", (cx) => cx.now());
  (await wf.once("date", (cx) => cx.now(), { result: z.coerce.date() })) satisfies Date;
  // @ts-expect-error: a field is missing
  if (add.by < 0) return wf.continueAsNew({ key: add.key });
  return wf.once("add", async (cx) => (cx.state += add.by));
});

service("stateless").workflow(Quote, async ({ sku }, wf) => {
  // @ts-expect-error: the service has no state
  await wf.once("read", (cx) => cx.state);
  return sku ? "low" : "high";
});
service("literal").workflow(Quote, async () => "low");
// @ts-expect-error: the wrong result
service("wrong").workflow(Add, async () => "one");

export async function start(client: Client): Promise<number> {
  // @ts-expect-error: a field is missing
  await client.startWorkflow("typed", Add, { key: "a" });
  return (await client.startWorkflow("typed", Add, { key: "a", by: 1 })).result();
}
