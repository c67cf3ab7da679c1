// The accounts of `tidings verify bank`, with the rules of runtime/tools/devtools/src/harness/bank/account.rs.
//
// The argument `canary` adds a handler. With `wrong`, credits are published instead of emitted.

import { type Cx, event, run, service } from "tidings";
import { z } from "zod";

const OPENING_CENTS = 10_000;
const HOLDS_MAX = 12;
const CHAIN_FACTOR = 48_271;
const CHAIN_MODULUS = 2 ** 31 - 1;
const FAIL_EVERY = 101;

const version = process.argv[2];

const Payment = z.object({ to: z.int(), cents: z.int() });
const Expiry = z.object({ n_before: z.int(), due_ms: z.int(), handled_ms: z.int() });

const Posting = event({
  topic: "bank",
  type: "bank.posting.v1",
  key: "account",
  data: z.object({
    account: z.int(),
    transfer: z.int(),
    action: z.union([
      z.object({ debit: Payment }),
      z.object({ hold: Payment.extend({ sent_ms: z.int(), for_ms: z.int() }) }),
      z.literal("capture"),
      z.object({ credit: z.object({ cents: z.int() }) }),
      z.object({ refund: z.object({ cents: z.int(), expiry: Expiry }) }),
    ]),
  }),
});

const StatementRequested = event({
  topic: "bank",
  type: "bank.statement_requested.v1",
  key: "account",
  data: z.object({ account: z.int() }),
});

const Account = z.object({
  cents: z.int(),
  holds: z.record(z.string(), Payment.extend({ earliest_ms: z.int() })),
  n_events: z.int(),
  chain: z.int(),
});

const bank = service("verify-bank", {
  state: Account,
  initial: () => ({ cents: OPENING_CENTS, holds: {}, n_events: 0, chain: 0 }),
  retry: { first: 20, last: 200 },
});

bank.on(Posting, async ({ transfer, action }, cx) => {
  const account = cx.state;
  link(account, 2 * cx.offset + 1);
  if (action === "capture") {
    const hold = account.holds[transfer];
    if (hold) {
      delete account.holds[transfer];
      cx.cancelTimer(String(transfer));
      await pay(transfer, hold, cx);
    }
  } else if ("debit" in action) {
    if (action.debit.cents <= account.cents) {
      account.cents -= action.debit.cents;
      await pay(transfer, action.debit, cx);
    }
  } else if ("hold" in action) {
    const { to, cents, sent_ms, for_ms } = action.hold;
    if (cents <= account.cents && Object.keys(account.holds).length < HOLDS_MAX) {
      account.cents -= cents;
      account.holds[transfer] = { to, cents, earliest_ms: sent_ms + for_ms };
      cx.setTimer(String(transfer), for_ms);
    }
  } else {
    account.cents += "credit" in action ? action.credit.cents : action.refund.cents;
  }
  failSometimes(cx);
});

bank.onTimer("*", (cx, timer) => {
  const account = cx.state;
  const transfer = Number(timer.name);
  const expiry = {
    n_before: account.n_events,
    due_ms: timer.due.getTime(),
    handled_ms: cx.now().getTime(),
  };
  const cents = account.holds[transfer]?.cents ?? 0;
  link(account, 2 * transfer + 2);
  delete account.holds[transfer];
  cx.emit(Posting, { account: Number(cx.key), transfer, action: { refund: { cents, expiry } } });
  failSometimes(cx);
});

if (version === "canary") {
  bank.on(StatementRequested, (_, cx) => console.log(cx.key, cx.state.cents));
}

function link(account: z.infer<typeof Account>, number: number): void {
  account.n_events += 1;
  account.chain = (account.chain * CHAIN_FACTOR + number) % CHAIN_MODULUS;
}

async function pay(
  transfer: number,
  { to, cents }: z.infer<typeof Payment>,
  cx: Cx,
): Promise<void> {
  const credit = { account: to, transfer, action: { credit: { cents } } };
  if (version === "wrong") await cx.client.publish(Posting, credit);
  else cx.emit(Posting, credit);
}

/** A failed call must leave neither state nor timers nor events behind. */
function failSometimes(cx: Cx): void {
  if (cx.attempt === 1 && cx.offset % FAIL_EVERY === 0) throw new Error("failed on purpose");
}

await run(bank);
