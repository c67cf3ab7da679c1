"""Six typical workflows: a subscription, an approval, a saga, a fan-out, an agent and a race."""

import json
import os
from datetime import timedelta
from functools import partial

import tidings
from tidings import Cx, Event, Request, Service, Workflow

VERSION = os.environ["TIDINGS_PROGRAM_VERSION"]


# == events
class Subscribe(Event, topic="subscription", type="subscription.start.v1", key="key"):
    key: str


class Reprice(Event, topic="subscription", type="subscription.reprice.v1", key="key"):
    key: str
    value: int


class Unsubscribe(Event, topic="subscription", type="subscription.cancel.v1", key="key"):
    key: str


class Claim(Request[str], topic="approval", type="approval.start.v1", key="key"):
    key: str


class Decide(Event, topic="approval", type="approval.decide.v1", key="key"):
    key: str
    value: bool


class Checkout(Request[bool], topic="checkout", type="checkout.start.v1", key="key"):
    key: str


class Reserve(Request[bool], topic="parts", type="parts.reserve.v1", key="key"):
    key: str


class Pay(Request[bool], topic="parts", type="parts.pay.v1", key="key"):
    key: str


class Ship(Request[bool], topic="parts", type="parts.ship.v1", key="key"):
    key: str


class Undo(Event, topic="parts", type="parts.undo.v1", key="key"):
    key: str
    what: str


class Job(Request[str], topic="fanout", type="fanout.start.v1", key="key"):
    key: str


class Square(Request[int], topic="squares", type="squares.start.v1", key="key"):
    key: str
    n: int


class Question(Request[str], topic="agent", type="agent.start.v1", key="key"):
    key: str


class Permit(Event, topic="agent", type="agent.permit.v1", key="key"):
    key: str
    value: int


class Invite(Request[str], topic="tender", type="tender.start.v1", key="key"):
    key: str


class Withdraw(Event, topic="tender", type="tender.withdraw.v1", key="key"):
    key: str


class Bid(Request[int], topic="bidders", type="bidders.start.v1", key="key"):
    key: str


# == helpers
def note(key: str, text: str) -> None:
    with open("handled", "a") as file:
        file.write(json.dumps({"process": VERSION, "id": key, "step": text}) + "\n")


async def call(key: str, what: str, idempotency_key: str) -> str:
    """Stands in for an external API, such as a payment provider or a language model."""
    note(key, f"{what} #{idempotency_key}")
    if what.startswith("model"):
        return ["search", "refund", "search", "done"][int(what.split()[1]) // 2]
    return "ok"


async def do(wf: Workflow, what: str) -> str:
    """Calls the API in a durable step. The second version adds a step while runs are open."""
    if VERSION == "typical-v2":
        await wf.step(f"audit {what}", lambda key: None, added=True)
    return await wf.step(what, partial(call, wf.key, what))


def period(key: str) -> timedelta:
    """Stands in for a day or a month. Keys that will get a signal wait longer."""
    return timedelta(hours=1) if "long" in key else timedelta(seconds=1)


# == subscription
subscription = Service("subscription", state=int, initial=lambda: 900)


@subscription.workflow(receives=[Unsubscribe], if_running="skip")
async def subscribe(event: Subscribe, wf: Workflow[int]) -> str:
    await do(wf, "welcome")
    for month in range(3):
        if await wf.receive(f"cancel {month}", Unsubscribe, timeout=period(wf.key)):
            return await do(wf, "goodbye")
        cents = await wf.once(f"price {month}", lambda cx: cx.state)
        await do(wf, f"charge {month} {cents}")
    return await do(wf, "over")


@subscription.on
async def reprice(event: Reprice, cx: Cx[int]) -> None:
    cx.state = event.value


# == approval
approval = Service("approval")


@approval.workflow(receives=[Decide], if_running="skip")
async def claim(request: Claim, wf: Workflow) -> str:
    for n in range(3):
        await do(wf, f"mail {n}")
        if decision := await wf.receive(f"decision {n}", Decide, timeout=period(wf.key)):
            return await do(wf, "pay" if decision.value else "reject")
    return await do(wf, "expire")


# == checkout
checkout = Service("checkout")


@checkout.workflow
async def buy(request: Checkout, wf: Workflow) -> bool:
    if not await wf.ask("reserve", parts, Reserve(key=wf.key)):
        return False
    if await wf.ask("pay", parts, Pay(key=wf.key)):
        if await wf.ask("ship", parts, Ship(key=wf.key)):
            return True
        await wf.emit("refund", Undo(key=wf.key, what="refund"))
    await wf.emit("release", Undo(key=wf.key, what="release"))
    return False


# == fanout
fanout = Service("fanout")


@fanout.workflow
async def split(request: Job, wf: Workflow) -> str:
    children = [Square(key=f"{wf.key}/{n}", n=n) for n in range(10)]
    results = await wf.ask_all("squares", squares, children)
    return await do(wf, f"sum {sum(results)}")


# == agent
agent = Service("agent")


@agent.workflow(receives=[Permit])
async def answer(request: Question, wf: Workflow) -> str:
    history: list[str] = []
    while (tool := await do(wf, f"model {len(history)}")) != "done":
        turn = len(history)
        is_allowed = tool != "refund" or await review(wf, turn)
        history += [tool, await do(wf, f"{tool} {turn}") if is_allowed else "denied"]
    return tool


async def review(wf: Workflow, turn: int) -> Permit | None:
    await do(wf, f"review {turn}")
    return await wf.receive(
        f"permit {turn}", Permit, timeout=period(wf.key), where=lambda it: it.value == turn
    )


# == tender
tender = Service("tender")


@tender.workflow(receives=[Withdraw])
async def invite(request: Invite, wf: Workflow) -> str:
    await do(wf, "invite")
    deadline = wf.sleep("deadline", period(wf.key))
    bid = wf.ask("bid", bidders, Bid(key=wf.key))
    withdrawn = wf.receive("withdrawn", Withdraw)
    first = await wf.select("outcome", {"accept": bid, "withdraw": withdrawn, "expire": deadline})
    if first.name == "accept":
        return await do(wf, f"accept {first.value}")
    await bid.cancel()
    return await do(wf, first.name)


# == the services that they ask
parts = Service("parts")
squares = Service("squares")
bidders = Service("bidders")


async def perform(cx: Cx, what: str) -> bool:
    await cx.step(what, partial(call, cx.key, what))
    return f"no-{what}" not in cx.key


@parts.on
async def reserve(request: Reserve, cx: Cx) -> bool:
    return await perform(cx, "reserve")


@parts.on
async def pay(request: Pay, cx: Cx) -> bool:
    return await perform(cx, "pay")


@parts.on
async def ship(request: Ship, cx: Cx) -> bool:
    return await perform(cx, "ship")


@parts.on
async def undo(event: Undo, cx: Cx) -> None:
    await perform(cx, event.what)


@squares.workflow
async def square(request: Square, wf: Workflow) -> int:
    await wf.sleep("think", timedelta(milliseconds=10))
    return request.n * request.n


@bidders.workflow
async def bid(request: Bid, wf: Workflow) -> int:
    is_prompt = "prompt" in wf.key
    await wf.sleep("think", timedelta(milliseconds=10) if is_prompt else timedelta(hours=2))
    return 950


if __name__ == "__main__":
    tidings.run(subscription, approval, checkout, fanout, agent, tender, parts, squares, bidders)
