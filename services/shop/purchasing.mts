// The purchasing service refills the stock after each report. It asks three slow suppliers for offers, and orders from the
// cheapest. Each call is a step, so after a crash no supplier that has answered is called again.

import { setTimeout as sleep } from "node:timers/promises";
import { event, Fatal, run, service } from "tidings";
import { z } from "zod";

const FULL_STOCK = 200;

const Units = z.record(z.string(), z.int());
const Offer = z.object({ supplier: z.string(), cents: z.int(), lacks: z.array(z.string()) });
type Units = z.infer<typeof Units>;
type Offer = z.infer<typeof Offer>;

const StockReported = event({
  topic: "stock-reports",
  type: "stock.reported.v1",
  key: null,
  data: z.object({ day: z.string(), stock: Units }),
});
const SuppliesOrdered = event({
  topic: "purchases",
  type: "supplies.ordered.v1",
  key: "supplier",
  data: z.object({ supplier: z.string(), reference: z.string(), cents: z.int(), units: Units }),
});

// The suppliers are simulated. Real ones get the signal with their request, and the key as its idempotency key.
const SUPPLIERS = { assam: 1000, ceylon: 2000, yunnan: 3500 };

async function ask(
  supplier: string,
  ms: number,
  units: Units,
  signal: AbortSignal,
): Promise<Offer> {
  await sleep(ms, undefined, { signal });
  const total = Object.values(units).reduce((sum, n) => sum + n, 0);
  const lacks = Object.keys(units).filter((sku) => !sku.startsWith("tea-"));
  return { supplier, cents: total * (400 + Math.floor(Math.random() * 100)), lacks };
}

async function order({ supplier }: Offer, key: string, signal: AbortSignal): Promise<string> {
  await sleep(1000, undefined, { signal });
  return `${supplier}-${key.slice(0, 8)}`;
}

const purchasing = service("purchasing", { workers: 3, cancellable: true }).on(
  StockReported,
  async ({ stock }, cx) => {
    const units = Object.fromEntries(
      Object.entries(stock).map(([sku, n]) => [sku, Math.max(0, FULL_STOCK - n)]),
    );
    const calls = Object.keys(SUPPLIERS).length + 1;
    let done = 0;
    cx.progress(done, calls, "asking for offers");
    const offers = await Promise.all(
      Object.entries(SUPPLIERS).map(async ([supplier, ms]) => {
        const call = () => ask(supplier, ms, units, cx.signal);
        const offer = await cx.step(`ask ${supplier}`, call, { result: Offer, input: units });
        cx.progress(++done, calls, `${supplier} has answered`);
        return offer;
      }),
    );

    const [best] = offers.filter(({ lacks }) => !lacks.length).sort((a, b) => a.cents - b.cents);
    if (!best) throw new Fatal(`no supplier sells ${offers[0]?.lacks.join(", ")}`);
    cx.progress(done, calls, `ordering from ${best.supplier}`);
    const reference = await cx.step("order", (key) => order(best, key, cx.signal));
    cx.emit(SuppliesOrdered, { supplier: best.supplier, reference, cents: best.cents, units });
  },
);

await run(purchasing);
