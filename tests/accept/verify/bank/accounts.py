"""The accounts of `tidings verify bank`. The argument `canary` adds a handler.

The rules are in runtime/tools/devtools/src/harness/bank/account.rs.
"""

import sys
from typing import Literal

import tidings
from pydantic import BaseModel

OPENING_CENTS = 10_000
HOLDS_MAX = 12
CHAIN_FACTOR = 48_271
CHAIN_MODULUS = 2**31 - 1
FAIL_EVERY = 101


class Amount(BaseModel):
    cents: int


class Payment(Amount):
    to: int


class HoldTerms(Payment):
    sent_ms: int
    for_ms: int


class OpenHold(Payment):
    earliest_ms: int


class Expiry(BaseModel):
    n_before: int
    due_ms: int
    handled_ms: int


class ExpiredHold(Amount):
    expiry: Expiry


class Debit(BaseModel):
    debit: Payment


class Hold(BaseModel):
    hold: HoldTerms


class Credit(BaseModel):
    credit: Amount


class Refund(BaseModel):
    refund: ExpiredHold


class Posting(tidings.Event, topic="bank", type="bank.posting.v1", key="account"):
    account: int
    transfer: int
    action: Debit | Hold | Literal["capture"] | Credit | Refund


class StatementRequested(
    tidings.Event, topic="bank", type="bank.statement_requested.v1", key="account"
):
    account: int


class Account(BaseModel):
    cents: int = OPENING_CENTS
    holds: dict[int, OpenHold] = {}
    n_events: int = 0
    chain: int = 0

    def link(self, number: int) -> None:
        self.n_events += 1
        self.chain = (self.chain * CHAIN_FACTOR + number) % CHAIN_MODULUS


bank = tidings.Service("verify-bank", state=Account, retry=tidings.Retry(first=0.02, last=0.2))


@bank.on
async def post(posting: Posting, cx: tidings.Cx[Account]) -> None:
    account, transfer = cx.state, posting.transfer
    account.link(2 * cx.offset + 1)
    match posting.action:
        case Debit(debit=debit) if debit.cents <= account.cents:
            account.cents -= debit.cents
            cx.emit(credit_of(transfer, debit))
        case Hold(hold=hold) if hold.cents <= account.cents and len(account.holds) < HOLDS_MAX:
            account.cents -= hold.cents
            account.holds[transfer] = OpenHold(
                to=hold.to, cents=hold.cents, earliest_ms=hold.sent_ms + hold.for_ms
            )
            cx.set_timer(str(transfer), hold.for_ms / 1000)
        case "capture" if transfer in account.holds:
            cx.cancel_timer(str(transfer))
            cx.emit(credit_of(transfer, account.holds.pop(transfer)))
        case Credit(credit=amount) | Refund(refund=amount):
            account.cents += amount.cents
    fail_sometimes(cx)


@bank.timer()
async def expire(timer: tidings.Timer, cx: tidings.Cx[Account]) -> None:
    account, transfer = cx.state, int(timer.name)
    handled_ms = round(cx.now().timestamp() * 1000)
    expiry = Expiry(n_before=account.n_events, due_ms=timer.due_ms, handled_ms=handled_ms)
    account.link(2 * transfer + 2)
    hold = account.holds.pop(transfer, None)
    refund = Refund(refund=ExpiredHold(cents=hold.cents if hold else 0, expiry=expiry))
    cx.emit(Posting(account=int(cx.key), transfer=transfer, action=refund))
    fail_sometimes(cx)


async def print_statement(request: StatementRequested, cx: tidings.Cx[Account]) -> None:
    print(request.account, cx.state.cents)


def credit_of(transfer: int, payment: Payment) -> Posting:
    credit = Credit(credit=Amount(cents=payment.cents))
    return Posting(account=payment.to, transfer=transfer, action=credit)


def fail_sometimes(cx: tidings.Cx[Account]) -> None:
    """A failed call must leave neither state nor timers nor events behind."""
    if cx.attempt == 1 and cx.offset % FAIL_EVERY == 0:
        raise RuntimeError("failed on purpose")


if __name__ == "__main__":
    if "canary" in sys.argv:
        bank.on(print_statement)
    tidings.run(bank)
