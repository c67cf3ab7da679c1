// The typed handlers of `formats.rs` in TypeScript. Each prints its event.

import { event, run, service } from "tidings";
import { z } from "zod";

const Keyed = z.object({ id: z.coerce.bigint() });
const Row = Keyed.extend({
  name: z.string(),
  price: z.string(),
  changed_at: z.iso.datetime({ offset: true }),
});
const Order = Keyed.extend({ total: z.string() });

const rowEvent = (type: string) => event({ topic: "shop", type, key: "id", data: Row });
const Deleted = event({ topic: "shop", type: "items.deleted.v1", key: "id", data: Keyed });
const OrderPlaced = event({ topic: "shop", type: "OrderPlaced.v1", key: "id", data: Order });

const note = (...words: unknown[]) => console.log(["handled", ...words].join(" "));
const noteRow = (verb: string) => (row: z.output<typeof Row>) =>
  note(verb, row.id, row.name, row.price, Date.parse(row.changed_at));

await run(
  service("shop-ts")
    .on(rowEvent("shop.Item.v1"), noteRow("item"))
    .on(rowEvent("items.read.v1"), noteRow("read"))
    .on(rowEvent("items.created.v1"), noteRow("created"))
    .on(rowEvent("items.updated.v1"), noteRow("updated"))
    .on(Deleted, (row) => note("deleted", row.id))
    .on(OrderPlaced, (order) => note("placed", order.id, order.total)),
);
