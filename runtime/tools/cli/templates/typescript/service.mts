// Adds up each customer's orders.

import { Fatal, event, service } from "tidings";
import { z } from "zod";

// Events with the same key are handled in order.
export const OrderPlaced = event({
  topic: "orders",
  type: "order.placed.v1",
  key: "customer",
  data: z.object({ customer: z.string(), cents: z.int().nonnegative() }),
});

export const TotalChanged = event({
  topic: "totals",
  type: "total.changed.v1",
  key: "customer",
  data: z.object({ customer: z.string(), cents: z.int() }),
});

// The state of one customer. A new field needs a default. For other changes, raise the service's
// `version` option, which is 1 by default, and migrate older state with `upgrade`.
const Total = z.object({ cents: z.int() });

export const totals = service("my-service", { state: Total, initial: () => ({ cents: 0 }) })
  // The new state and the emitted event are stored together, so each order counts once.
  .on(OrderPlaced, (order, cx) => {
    if (order.cents === 0) throw new Fatal("the order is empty");
    cx.state.cents += order.cents;
    cx.emit(TotalChanged, { customer: order.customer, cents: cx.state.cents });
  });
