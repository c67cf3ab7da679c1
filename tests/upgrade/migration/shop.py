"""Services that leave steps, asks and tickets open, and finish them once `IS_OPEN` is set.

They run on the libraries of both releases, and append each side effect to `effects.log`.
"""

import os

import tidings
from pydantic import BaseModel
from tidings import Cx, Service

IS_OPEN = bool(os.environ.get("IS_OPEN"))


class Order(tidings.Event, topic="orders", type="order.v1", key="key"):
    key: str
    is_bad: bool = False


class Survey(tidings.Event, topic="surveys", type="survey.v1", key="key"):
    key: str


class Price(tidings.Request[int], topic="prices", type="price.v1", key="key"):
    key: str
    is_slow: bool


class Approve(tidings.Request[str], topic="approvals", type="approve.v1", key="key"):
    key: str


class Review(tidings.Event, topic="reviews", type="review.v1", key="key"):
    key: str
    ticket: tidings.Ticket[str]


class Tally(BaseModel):
    n_finished: int = 0
    result: str = ""


orders = Service("orders", state=Tally)
surveys = Service("surveys", state=Tally)
prices = Service("prices", state=Tally)
approvals = Service("approvals")
reviews = Service("reviews", state=Tally)


def wait_until_open() -> None:
    if not IS_OPEN:
        raise tidings.RetryIn(3_600, "the shop is closed")


def effect(name: str, result: str) -> str:
    with open("effects.log", "a") as log:
        log.write(f"{name}\n")
    return result


@orders.on
async def order(event: Order, cx: Cx[Tally]) -> None:
    # The new format keeps a result of this size in a row.
    receipt = await cx.step("charge", lambda key: effect(f"charge {event.key}", key * 10))
    if event.is_bad and not IS_OPEN:
        raise tidings.Fatal("the address is unknown")
    wait_until_open()
    await cx.step("ship", lambda _: effect(f"ship {event.key}", "shipped"))
    cx.state.n_finished += 1
    cx.state.result = receipt


@surveys.on
async def survey(event: Survey, cx: Cx[Tally]) -> None:
    requests = [Price(key=f"{event.key}-{slow}", is_slow=slow) for slow in [False, True]]
    cx.ask_all("prices", requests, timeout=3_600)


@surveys.on
async def surveyed(answers: tidings.Answers[Price], cx: Cx[Tally]) -> None:
    cx.state.n_finished += 1
    cx.state.result = str([answer.reply for answer in answers])


@prices.on
async def price(request: Price, cx: Cx[Tally]) -> int:
    if request.is_slow:
        wait_until_open()
    cx.state.n_finished += 1
    return 20 if request.is_slow else 10


@approvals.on
async def approve(request: Approve, cx: Cx) -> tidings.Ticket[str]:
    ticket = cx.ticket(request, within=3_600, services=["reviews"])
    cx.emit(Review(key=request.key, ticket=ticket))
    return ticket


@reviews.on
async def review(event: Review, cx: Cx[Tally]) -> None:
    wait_until_open()
    cx.reply_to(event.ticket, f"approved {event.key}")
    cx.state.n_finished += 1


tidings.run(orders, surveys, prices, approvals, reviews)
