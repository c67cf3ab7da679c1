// The client of `interfaces.py` that uses the library for TypeScript.

import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, event, map, service, start } from "tidings";
import { z } from "zod";

const N_CALLERS = 64;
const N_BATCH_CALLERS = 4;
const BATCH_ORDERS = 1_000;
const DELAY = "10ms";
const [task = "", path = ""] = process.argv.slice(2);

const Order = z.object({
  id: z.string(),
  customer: z.string(),
  status: z.string(),
  currency: z.string(),
  items: z.array(z.object({ sku: z.string(), quantity: z.int(), unit_price_cents: z.int() })),
  address: z.object({
    name: z.string(),
    street: z.string(),
    postal_code: z.string(),
    city: z.string(),
  }),
});
const BasketData = z.object({ key: z.string(), slot: z.int(), orders: z.array(Order) });
type BasketData = z.infer<typeof BasketData>;

const Basket = event({ topic: "baskets", type: "basket.v1", key: "key", data: BasketData });
const Quote = event({
  topic: "quotes",
  type: "quote.v1",
  key: "key",
  data: z.object({ key: z.string(), order: Order }),
  reply: z.int(),
});
const Orders = map("orders", { name: "integer", value: Order });
const stored = { state: z.object({ orders: z.array(Order) }), initial: () => ({ orders: [] }) };

const total = { nOperations: 0, cents: 0 };
const centsOf = (order?: z.infer<typeof Order>): number => order?.items[0]?.unit_price_cents ?? 0;

function tally(cents: number): void {
  total.nOperations += 1;
  total.cents += cents;
}

const stateless = service("stateless").on(Basket, ({ orders }) => tally(centsOf(orders[0])));

const stateful = service("stateful", stored).on(Basket, ({ orders }, cx) => {
  tally(centsOf(cx.state.orders.shift()));
  cx.state.orders.push(...orders);
});

const maps = service("maps", stored).on(Basket, async ({ slot, orders }, cx) => {
  const entries = cx.map(Orders);
  const old = await entries.get(slot);
  for (const [idx, order] of orders.entries()) entries.set(slot + idx, order);
  tally(centsOf(old));
});

const timers = service("timers", stored)
  .on(Basket, ({ orders }, cx) => {
    cx.state.orders = orders;
    cx.setTimer("due", DELAY);
  })
  .onTimer("due", (cx) => {
    tally(centsOf(cx.state.orders[0]));
    cx.deleteState();
  });

const prices = service("prices").on(Quote, ({ order }) => centsOf(order));

const asks = service("asks", stored)
  .on(Basket, ({ orders }, cx) => {
    const quotes = orders.map((order) => ({ key: order.customer, order }));
    cx.askAll(prices, Quote, quotes, "5m");
  })
  .onAnswers(Quote, async (answers) => {
    tally((await answers.all()).reduce((sum, answer) => sum + (answer.reply ?? 0), 0));
  });

const client = new Client();
const lines = readFileSync(path, "utf8").trimEnd().split("\n");
const inputs = lines.map((line) => JSON.parse(line) as BasketData);

async function call(number: number): Promise<void> {
  const size = task === "batches" ? BATCH_ORDERS / inputs[0]!.orders.length : 1;
  const first = (number * size) % inputs.length;
  const [basket, baskets] = [inputs[first]!, inputs.slice(first, first + size)];
  if (task === "stateful")
    return tally(centsOf((await client.state(stateful, basket.key))?.orders[0]));
  if (task === "publish") await client.publish(Basket, basket);
  else if (task === "scheduled") await client.schedule(Basket, basket, { delay: DELAY });
  else await client.publishAll(Basket, baskets);
  for (const { orders } of baskets) tally(centsOf(orders[0]));
}

const services = {
  stateless: [stateless],
  stateful: [stateful],
  maps: [maps],
  timers: [timers],
  asks: [asks, prices],
}[task];
if (services) await start(...services).whenReady();
console.log("ready");
for await (const line of createInterface(process.stdin)) {
  const [nCalls = 0, nOperations = 0] = line.split(" ").map(Number);
  let next = 0;
  const length = task === "batches" ? N_BATCH_CALLERS : N_CALLERS;
  await Promise.all(
    Array.from({ length }, async () => {
      while (next < nCalls) await call(next++);
    }),
  );
  while (total.nOperations < nOperations) await sleep(5);
  console.log(`${total.nOperations} ${total.cents}`);
}
