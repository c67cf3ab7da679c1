// The payment service charges and refunds orders in its ledger. The inbox lets each event add one row.

import pg from "pg";
import { event, postgres, run, service } from "tidings";
import { z } from "zod";

const Amount = z.object({ order_id: z.string(), cents: z.int().nonnegative() });
const Payment = Amount.extend({ payment_id: z.string() });

const OrderAccepted = event({
  topic: "order-results",
  type: "order.accepted.v1",
  key: "order_id",
  data: Amount,
});
const PaymentCaptured = event({
  topic: "payments",
  type: "payment.captured.v1",
  key: "order_id",
  data: Payment,
});
const RefundDue = event({
  topic: "refunds",
  type: "refund.due.v1",
  key: "order_id",
  data: Payment,
});

const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });

const payment = service("payment", { database: postgres(pool) })
  .on(OrderAccepted, async ({ order_id, cents }, cx) => {
    // A call to a payment provider belongs here, with cx.eventId as its idempotency key.
    const { rows } = await cx.db.query(
      "insert into payment.ledger (order_id, kind, cents) values ($1, 'charge', $2) returning id",
      [order_id, cents],
    );
    cx.emit(PaymentCaptured, { order_id, cents, payment_id: `charge-${rows[0].id}` });
  })
  .on(RefundDue, async ({ order_id, cents }, cx) => {
    await cx.db.query(
      "insert into payment.ledger (order_id, kind, cents) values ($1, 'refund', $2)",
      [order_id, cents],
    );
  });

await run(payment);
await pool.end();
