// A shop for the dashboard to draw: a saga with timers and answers, services that skip and ignore events, and an audit.
//
// Its argument is the number of orders, of which it places two in a second.

import { setTimeout as sleep } from "node:timers/promises";
import { Client, event, service, Skip, start } from "tidings";
import { z } from "zod";

const data = z.object({ order: z.string(), address: z.string().optional() });
const define = (topic: string, type: string) => event({ topic, type, key: "order", data });

const Place = define("ordering.commands", "order.place.v1");
const Started = define("ordering.events", "order.started.v1");
const Submitted = define("ordering.events", "order.submitted.v1");
const Confirmed = define("ordering.events", "order.confirmed.v1");
const Paid = define("ordering.events", "order.paid.v1");
const Reserved = define("catalog.stock", "stock.reserved.v1");
const PriceChanged = define("catalog.prices", "price.changed.v1");
const Charged = define("payment.events", "payment.succeeded.v1");
const Delivery = define("webhooks.deliveries", "webhook.due.v1");
const Report = define("jobs", "report.due.v1");

const work = () => sleep(2);

const ordering = service("ordering", { state: data, initial: () => ({ order: "" }) })
  .on(Place, (order, cx) => {
    cx.state = order;
    cx.emit(Started, order);
    cx.setTimer("grace", "500ms");
  })
  .onTimer("grace", (cx) => cx.emit(Submitted, cx.state))
  .on(Reserved, (order, cx) => cx.emit(Confirmed, order))
  .on(Charged, (order, cx) => {
    cx.emit(Paid, order);
    cx.setTimer("review", "2h");
  })
  .onTimer("review", work);

const payment = service("payment")
  .on(Confirmed, (order, cx) => cx.emit(Charged, order))
  .onAny("ordering.events", () => {
    throw new Skip("nothing to charge");
  });

const programs = {
  ordering: [ordering],
  payment: [payment],
  catalog: [service("catalog").on(Submitted, (order, cx) => cx.emit(Reserved, order))],
  basket: [service("basket").on(Started, work).on(PriceChanged, work)],
  webhooks: [
    service("webhooks")
      .on(Paid, (order, cx) => cx.emit(Delivery, order))
      .on(PriceChanged, work),
    service("webhook-sender").on(Delivery, work),
  ],
  nightly: [service("nightly").on(Report, work)],
  audit: [service("audit").onAny("*", work)],
};
await Promise.all(
  Object.entries(programs).map(([program, services]) => start(...services, { program }).ready()),
);

await new Client({ program: "catalog" }).publish(PriceChanged, { order: "none" });
const storefront = new Client({ program: "storefront" });
for (let number = 1; number <= Number(process.argv[2]); number++) {
  const order = { order: `A-${number}`, address: "7 Secret Street" };
  await storefront.publish(Place, order, { id: `order/${number}` });
  await sleep(500);
}
