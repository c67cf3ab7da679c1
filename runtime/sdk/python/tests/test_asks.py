"""A handler asks other keys, and gets their answers as one event."""

from datetime import timedelta
from typing import Any, assert_type

import msgspec
import pytest
from pydantic import BaseModel
from support import ONCE, Done, Job, Rehearsal

import tidings
from tidings import Answer, AnswerPages, Answers, Cx, PlanError, Service
from tidings._protocol import EndedAsk
from tidings._wire import AnswersPage
from tidings.testing import RecordedAsk, StartNode, TestCx


class Reserve(tidings.Request[bool], topic="stock", type="reserve.v1", key="sku"):
    sku: str


class Quote(tidings.Request[int], topic="stock", type="quote.v1", key="sku"):
    sku: str


class Trip(BaseModel):
    name: str


def item(index: int, outcome: str = "replied", **fields: object) -> dict[str, object]:
    request = {"service": "stock", "type": "reserve.v1", "data": {"sku": str(index)}}
    return {"index": index, "outcome": outcome, **request, **fields}


def rehearse_answers(service: Service[Any], *pages: list[dict[str, object]]) -> Rehearsal:
    """The event has the first page, and the clients read the others."""
    wire = [
        {"items": items, "next": number + 1 if number + 1 < len(pages) else None}
        for number, items in enumerate(pages)
    ]

    async def read(service: str, ended: EndedAsk, start: int, timeout: float) -> AnswersPage:
        assert timeout == 15, "an outage must end the read before the timeout ends the handler"
        if not pages[start]:
            raise tidings.Unavailable("no leader")
        return msgspec.json.decode(msgspec.json.encode(wire[start]), type=AnswersPage)

    rehearsal = Rehearsal(service, _read_answers=read)
    rehearsal.fields = {
        "topic": f"tidings.timers.{service.name}",
        "type": "tidings.answers.reserve.v1",
        "data": {"ask": 1},
        "answers": wire[0] | {"context": {"name": "Rome"}},
    }
    return rehearsal


async def test_a_test_context_records_asks_and_a_test_makes_answers() -> None:
    cx = TestCx(state=0)
    cx.ask("stock", Reserve(sku="a"), timeout=60, context=7).add("prices", Quote(sku="b"))
    requests: list[tidings.Request[Any]] = [Reserve(sku="a"), Quote(sku="b")]
    assert cx.asks == [RecordedAsk(requests, ["stock", "prices"], timedelta(minutes=1), 7)]
    assert cx.emitted == []

    answers = Answers[Reserve | Quote](
        [Answer(Reserve(sku="a"), True), Answer(Quote(sku="b"), outcome="timeout")],
        context=Trip(name="Rome"),
    )
    assert assert_type(answers.of(Reserve)[0].reply, bool | None) is True
    assert [answer.reply for answer in answers] == [True, None]
    assert not answers.have_all_replied
    assert answers.context(Trip) == Trip(name="Rome")


async def test_an_ask_keeps_its_place_among_the_emitted_events_and_needs_its_handler() -> None:
    service = Service("orders", state=int)

    @service.on
    async def ask(job: Job, cx: Cx[int]) -> None:
        cx.emit(Done())
        match job.action:
            case "empty":
                cx.ask_all("stock", [], timeout=1, request_type=Reserve)
            case "unnamed":
                cx.ask_all("stock", [Reserve(sku="a")], timeout=1)
            case "mixed":
                cx.ask("stock", Reserve(sku="a"), timeout=1).add("stock", Quote(sku="a"))
            case _:
                cx.ask("stock", Reserve(sku="a"), timeout=1, context=Trip(name="Rome"))
        cx.emit(Done())

    async def reserved(answers: Answers[Reserve]) -> None: ...
    async def quoted(answers: AnswerPages[Quote]) -> None: ...

    service.on(reserved)
    service.on(quoted)
    with pytest.raises(PlanError, match=r"two handlers for the answers to quote\.v1"):
        service.on(quoted)
    with pytest.raises(PlanError, match="needs `state=` to ask"):
        Service("plain").on(reserved)

    run, common = Rehearsal(service), {"timeout_ms": 1000, "n_emitted_before": 1}
    request = {"service": "stock", "topic": "stock", "type": "reserve.v1", "key": "a"}
    assert (await run.handle(Job()))["asks"] == [
        common | {"context": {"name": "Rome"}, "requests": [request | {"data": {"sku": "a"}}]}
    ]
    empty = await run.handle(Job(action="empty"))
    assert empty["asks"] == [common | {"type": "reserve.v1", "requests": []}]
    for action, error in [
        ("unnamed", "needs `request_type=`"),
        ("mixed", "does not accept answers to quote"),
    ]:
        outcome = await run.handle(Job(action=action))
        assert outcome["outcome"] == "unstorable" and error in outcome["error"]


async def test_a_handler_gets_the_answers_of_all_pages() -> None:
    service, seen = Service("orders", state=int), list[Answers[Reserve]]()

    @service.on
    def reserved(answers: Answers[Reserve]) -> None:
        seen.append(answers)

    first = [item(0, reply=True), item(1, reply="perhaps"), item(2, "dead_letter", error="broken")]
    await rehearse_answers(service, first, [item(3, "timeout")]).handle(Job())
    await rehearse_answers(service, first[:1], [{"index": 1, "outcome": "erased"}]).handle(Job())
    mixed, erased = seen
    assert [(it.request.sku, it.outcome, it.reply) for it in mixed] == [
        ("0", "replied", True),
        ("1", "undecodable", None),
        ("2", "dead_letter", None),
        ("3", "timeout", None),
    ]
    assert (mixed[2].error, mixed.context(Trip).name, mixed.is_late) == ("broken", "Rome", False)
    assert len(erased) == 1 and not erased.have_all_replied
    unknown = await rehearse_answers(service, [item(0, type="other.v1")]).handle(Job())
    assert unknown["outcome"] == "retry" and "not accept answers to other.v1" in unknown["error"]
    unfit = await rehearse_answers(service, [item(0, data=7)]).handle(Job())
    assert unfit["outcome"] == "unstorable"


async def test_the_answers_of_an_ask_that_is_gone_are_not_skipped(tidings_node: StartNode) -> None:
    service = Service("orders", state=int)

    @service.on
    async def place(job: Job) -> None: ...

    @service.on
    async def reserved(answers: Answers[Reserve]) -> None: ...

    node = await tidings_node(service)
    rehearsal = Rehearsal(service, _read_answers=node._read_answers)
    rehearsal.fields = rehearse_answers(service, []).fields | {"answers": None}
    outcome = await rehearsal.handle(Job())
    assert outcome["outcome"] == "unstorable" and "T0318" in outcome["error"]


async def test_a_page_that_cannot_be_read_fails_a_handler_that_swallows_the_error() -> None:
    service = Service("orders", state=int)

    @service.on
    def count(pages: AnswerPages[Reserve], cx: Cx[int]) -> None:
        try:
            for answers in pages:
                cx.state += len(answers)
        except tidings.Unavailable:
            pass

    page = [item(0, reply=True)]
    assert (await rehearse_answers(service, page, page).handle(Job()))["state"] == 2
    assert (await rehearse_answers(service, page, []).handle(Job()))["outcome"] == "unavailable"


async def test_each_outcome_is_a_value_and_a_late_answer_comes_once(
    tidings_node: StartNode,
) -> None:
    stock, orders = Service("stock", retry=ONCE), Service("orders", state=list[str])

    @stock.on
    async def reserve(request: Reserve, cx: Cx) -> bool:
        if request.sku == "broken":
            raise tidings.Fatal("no such product")
        if request.sku == "slow" and cx.attempt == 1:
            raise tidings.RetryIn(120)
        return True

    @stock.on
    async def quote(request: Quote) -> int:
        return 950

    @orders.on
    async def place(job: Job, cx: Cx[list[str]]) -> None:
        requests = [Reserve(sku=sku) for sku in job.action.split()]
        ask = cx.ask_all(stock, requests, timeout=60, context=Trip(name="Rome"))
        if requests:
            ask.add(stock, Quote(sku="a"))

    @orders.on
    async def answered(answers: Answers[Reserve | Quote], cx: Cx[list[str]]) -> None:
        cx.state.append(f"{answers.context(Trip).name}, late: {answers.is_late}")
        cx.state += [f"{it.request.sku} {it.outcome} {it.reply}" for it in answers]

    node = await tidings_node(stock, orders, repeat_every_event=True)
    await node.publish_all([Job(action="a broken slow"), Job(key="empty")])
    await node.advance(minutes=3)
    assert await node.state(orders, "empty") == ["Rome, late: False"]
    assert await node.state(orders, "a") == [
        "Rome, late: False",
        "a replied True",
        "broken dead_letter None",
        "slow timeout None",
        "a replied 950",
        "Rome, late: True",
        "slow replied True",
    ]


async def test_a_large_ask_comes_in_pages_also_to_the_reaction(tidings_node: StartNode) -> None:
    stock, orders = Service("stock"), Service("orders", state=int)

    @stock.on
    async def reserve(request: Reserve) -> bool:
        return True

    @orders.on
    async def place(job: Job, cx: Cx[int]) -> None:
        cx.ask_all(stock, (Reserve(sku=str(n % 8)) for n in range(1001)), timeout=600)

    @orders.on
    def give_up(pages: AnswerPages[Reserve]) -> None:
        raise tidings.Fatal(f"{sum(map(len, pages))} answers")

    @orders.on_dead_letter
    async def report(pages: AnswerPages[Reserve], error: tidings.FinalError, cx: Cx) -> None:
        cx.emit(Done(text=f"{error.error} in {len([page async for page in pages])} pages"))

    node = await tidings_node(stock, orders)
    await node.publish(Job())
    await node.wait_until_settled()
    assert await node.published(Done) == [Done(text="1001 answers in 2 pages")]
