"""Handlers on a real node: their outcomes, their state and their replies."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from pydantic import BaseModel, ConfigDict, RootModel
from support import ONCE, Add, Done, Job, operate, unanswered

import tidings
from tidings import AnyEvent, Batch, Cx, RawEvent, Service
from tidings.errors import UnreadableState
from tidings.testing import StartNode


async def test_each_failure_has_its_outcome_and_no_effect(tidings_node: StartNode) -> None:
    service = Service("worker", retry=tidings.Retry(attempts=2))

    @service.on
    async def work(job: Job, cx: Cx) -> None:
        cx.emit(Done(text=f"{job.key} at attempt {cx.attempt}"))
        match job.key:
            case "fatal":
                raise tidings.Fatal("no such file \udc80") from KeyError("x")
            case "skip":
                raise tidings.Skip
            case "later" if cx.attempt < 4:
                raise tidings.RetryIn(timedelta(minutes=1))
            case "cancelled":
                raise asyncio.CancelledError

    @service.on_dead_letter
    async def compensate(job: Job, error: tidings.FinalError, cx: Cx) -> None:
        cx.emit(Done(text=f"{job.key} is {error.reason}"))

    node = await tidings_node()
    await node.publish(RawEvent("jobs", "job.v1", {"action": ["private"]}, "wrong"))
    await node.publish_all(Job(key=key) for key in ["fatal", "skip", "later", "cancelled"])
    await node.start_services(service)
    await node.advance(minutes=4)

    assert {dead.key: dead.error for dead in await node.dead_letters(service)} == {
        "wrong": "cannot decode job.v1: action: Input should be a valid string",
        "fatal": "no such file ?: KeyError: 'x'",
        "cancelled": "CancelledError",
    }
    assert sorted(done.text for done in await node.published(Done)) == [
        "cancelled is attempts_exhausted",
        "fatal is fatal",
        "later at attempt 4",
    ]


async def test_a_key_sees_only_the_state_of_earlier_acks(tidings_node: StartNode) -> None:
    """The backlog of a key comes in runs, in which the library passes the state on."""
    shared: list[int] = []
    service = Service("lists", state=list[int], initial=lambda: shared)

    @service.on
    async def append(add: Add, cx: Cx[list[int]]) -> None:
        cx.state.append(add.by)
        if add.by == 100:
            cx.delete_state()
        elif add.by % 50 == 1:
            raise tidings.Skip
        elif add.by == 160 and cx.attempt == 1:
            raise OSError

    node = await tidings_node(service, repeat_every_event=True)
    await node.publish_all(Add(key=key, by=n) for n in range(200) for key in ["a", "b+ü/ &"])
    await node.advance(1)
    for key in ["a", "b+ü/ &"]:
        assert await node.state(service, key) == [n for n in range(101, 200) if n % 50 != 1]
    assert await node.state(service, "c") is None
    with pytest.raises(tidings.Refused, match="misspelled"):
        await node.state("misspelled", "a")


def test_a_new_version_without_upgrade_adds_fields_and_loses_none() -> None:
    class Line(BaseModel):
        cents: int = 0

    lines = Service("lines", state=list[Line], version=2).state_type
    assert lines
    assert lines.decode(1, b"[{}]") == [Line()]
    with pytest.raises(UnreadableState, match=r"state\.0\.euros would be lost"):
        lines.decode(1, b'[{"euros":2}]')


async def test_a_new_version_upgrades_state_and_keeps_timers(tidings_node: StartNode) -> None:
    class Account(BaseModel):
        cents: int = 0

    old = Service("accounts", state=int)
    new = Service(
        "accounts", state=Account, version=2, upgrade=lambda _, euros: Account(cents=100 * euros)
    )

    @old.on
    async def add(add: Add, cx: Cx[int]) -> None:
        cx.state += add.by
        cx.set_timer("close", timedelta(days=1))

    @new.on(on_max_attempts="dead_letter")
    async def spoil(add: Add, cx: Cx) -> None:
        cx.state.cents = "many"

    @old.timer("close")
    @new.timer()
    async def close(timer: tidings.Timer, cx: Cx) -> None:
        assert abs(cx.now() - timer.due) < timedelta(minutes=1)
        cx.state.cents += 1
        cx.expire_in(timedelta(days=2))

    node = await tidings_node(old)
    assert await node.state(old, "a", after=await node.publish(Add(by=2**70))) == 2**70
    await node.stop_services()
    await node.start_services(new)
    with pytest.raises(tidings.DeadLettered, match="state cannot be encoded: cents"):
        await node.ask(new, Add())
    await node.advance(days=2)
    assert await node.state("accounts", "a") == {"cents": 100 * 2**70 + 1}
    with pytest.raises(tidings.UnreadableState, match="version 2"):
        await node.state(old, "a")
    await node.advance(days=2)
    assert await node.state(new, "a") is None


async def test_a_null_state_and_cancellations_reach_the_node(tidings_node: StartNode) -> None:
    service = Service(
        "nulls", state=RootModel[int | None], initial=lambda: RootModel[int | None](0)
    )

    @service.on
    async def add(add: Add, cx: Cx) -> None:
        cx.state.root = add.by or None
        cx.set_timer("close", timedelta(days=1))
        cx.expire_in(timedelta(days=2))
        if not add.by:
            cx.cancel_timer("close")
            cx.cancel_expiry()

    @service.timer("close")
    async def close(timer: tidings.Timer, cx: Cx) -> None:
        cx.state.root = -1

    node = await tidings_node(service)
    await node.publish(Add(by=1))
    await node.publish(Add(by=0))
    await node.advance(days=3)
    assert await node.state(service, "a") == RootModel[int | None](None)


async def test_each_request_gets_its_own_answer(tidings_node: StartNode) -> None:
    class Find(tidings.Request[Done | None], topic="jobs", type="find.v1", key=None):
        pass

    service, may_answer = Service("counter", state=int), asyncio.Event()
    finder = Service("finder")

    @service.on(on_max_attempts="dead_letter")
    async def add(add: Add, cx: Cx[int]) -> object:
        await may_answer.wait()
        cx.state += add.by
        return {"silent": None, "wrong": "text"}.get(add.key, cx.state)

    @finder.on
    async def find(_: Find) -> None:
        return None

    node = await tidings_node(service, finder)
    timeout = await unanswered(lambda: node.ask(service, Add(), id="first", timeout=0.2))
    assert "is stored" in str(timeout)
    may_answer.set()
    counts = await asyncio.gather(*(node.ask(service, Add()) for _ in range(20)))
    assert sorted(counts) == list(range(2, 22))
    assert await node.ask(service, Add(), id=timeout.event_id) == 1
    assert await node.ask(finder, Find()) is None
    with pytest.raises(tidings.NoReply):
        await node.ask(service, Add(key="silent"))
    with pytest.raises(tidings.DeadLettered, match="reply cannot be encoded"):
        await node.ask(service, Add(key="wrong"))


async def test_an_outage_lets_no_timer_pass_a_payment(tidings_node: StartNode) -> None:
    service, is_down = Service("orders", state=str), True

    @service.on
    async def place(_: Job, cx: Cx[str]) -> None:
        cx.state = "unpaid"
        cx.set_timer("unpaid", timedelta(minutes=1))

    @service.on
    async def pay(_: Add, cx: Cx[str]) -> None:
        if is_down:
            raise ConnectionError("the bank is down")
        cx.state = "paid"
        cx.cancel_timer("unpaid")

    @service.timer("unpaid")
    async def cancel(cx: Cx[str]) -> None:
        cx.state = "cancelled"

    node = await tidings_node(service)
    await node.publish_all([Job(key="7"), Add(key="7")])
    await node.advance(minutes=6)
    assert await node.state(service, "7") == "unpaid"
    is_down = False
    await node.advance(minutes=1)
    assert (await node.state(service, "7"), await node.dead_letters(service)) == ("paid", [])


async def test_only_the_guilty_events_of_a_batch_fail(tidings_node: StartNode) -> None:
    service, sizes = Service("sink", batch=tidings.Batching(size=4, wait=5)), []

    @service.on
    async def store(jobs: Batch[Job]) -> None:
        sizes.append(len(jobs))
        for job in jobs:
            job.emit(Done(text=str(job.offset)))
            if job.event.action == "fail":
                job.fail(tidings.Fatal())
            if job.event.action == "raise":
                raise tidings.Fatal

    node = await tidings_node(service)
    for action in ["fail", "raise"]:
        await node.publish_all([Job(), Job(action=action), Job(), Job(key="b")])
        await node.advance(minutes=1)
    assert sizes[0] == 4
    assert [dead.offset for dead in await node.dead_letters(service)] == [1, 5]
    assert sorted(int(done.text) for done in await node.published(Done)) == [0, 2, 3, 4, 6, 7]


async def test_a_typed_handler_comes_before_a_catch_all(tidings_node: StartNode) -> None:
    limit = tidings.Limit(concurrency=1)
    with pytest.raises(tidings.PlanError, match="is not a name"):
        Service("audit", ignore=[int])  # type: ignore[list-item]
    service = Service("audit", limit=limit, limit_per_key_prefix=(":", limit), ignore=["old.v1"])
    seen: set[object] = set()

    @service.on_any("shop.*")
    async def record(event: AnyEvent, cx: Cx) -> None:
        seen.add((cx.topic, event.payload))

    @service.on(topic="shop.*")
    async def work(job: Job) -> None:
        seen.add(job.action)

    node = await tidings_node(service)
    await node.publish(RawEvent("shop.eu", "job.v1", {"action": "typed"}))
    await node.publish(RawEvent("shop.eu", "old.v1", {}))
    await node.schedule(RawEvent("shop.us", "photo.v1", b"\xff"), timedelta(days=60))
    await node.schedule(RawEvent("shop.us", "null.v1", None), datetime.now(UTC))
    await node.advance(days=59)
    assert seen == {"typed", ("shop.us", b"null")}
    await node.advance(days=2)
    assert ("shop.us", b"\xff") in seen


async def test_def_handlers_run_in_threads_inside_the_hooks(tidings_node: StartNode) -> None:
    service, both, calls = Service("threads"), threading.Barrier(2, timeout=30), []

    @service.around
    async def note(cx: Cx, call_next: tidings.Next) -> None:
        await call_next()
        calls.append(cx.key)

    @service.on
    def work(add: Add, cx: Cx) -> int:
        both.wait()
        cx.blocking_client.publish(Done(), id=cx.event_id)
        return add.by

    node = await tidings_node(service, repeat_every_event=True)
    replies = await asyncio.gather(*(node.ask(service, Add(key=str(n), by=n)) for n in (1, 2)))
    assert replies == [1, 2]
    assert sorted(calls) == ["1", "1", "2", "2"]
    assert len(await node.published(Done)) == 2


async def test_a_refused_ack_fails_only_its_own_event(tidings_node: StartNode) -> None:
    service = Service("worker", retry=ONCE)

    @service.on
    async def work(job: Job, cx: Cx) -> None:
        headers = {"source": "forged"} if job.key == "header" else {}
        cx.emit(Done(text="x" * 4_000_000 if job.key == "large" else "ok"), headers=headers)

    node = await tidings_node(service)
    await node.publish_all(Job(key=key) for key in ["a", "large", "header", "b"])
    await node.wait_until_settled()
    large, header = await node.dead_letters(service)
    assert "refused" in large.error
    assert "source" in header.error
    assert await node.published(Done) == [Done(text="ok")] * 2


async def test_a_trace_continues_through_a_handler(
    tidings_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    provider = TracerProvider()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    service, spans = Service("worker", propagate=["tenant"]), []

    @service.on
    async def work(job: Job, cx: Cx) -> None:
        spans.append(trace.get_current_span().get_span_context().span_id)
        await cx.client.publish(Done())
        cx.emit(Done())

    node = await tidings_node(service)
    with provider.get_tracer("test").start_as_current_span("click") as click:
        await node.publish(Job(), headers={"tenant": "acme"})
    await node.wait_until_settled()
    page = await operate(node, "GET", "/v1/topics/results/events")
    published, emitted = (dict(event["headers"]) for event in page["events"])
    parent = f"00-{click.get_span_context().trace_id:032x}-{spans[0]:016x}"
    assert published["traceparent"].startswith(parent)
    assert emitted["traceparent"].startswith(parent)
    assert emitted["tenant"] == "acme"


async def test_no_state_builds_on_a_refused_ack(tidings_node: StartNode) -> None:
    service = Service("lists", state=list[int], retry=ONCE)

    @service.on(on_max_attempts="dead_letter")
    async def append(add: Add, cx: Cx[list[int]]) -> None:
        cx.state.append(add.by)
        if add.by % 20 == 7:
            cx.emit(Done(), headers={"source": "forged"})

    node = await tidings_node(service)
    await node.publish_all(Add(by=n) for n in range(100))
    await node.wait_until_settled()
    assert await node.state(service, "a") == [n for n in range(100) if n % 20 != 7]


async def test_an_event_is_emitted_although_its_schema_fails(tidings_node: StartNode) -> None:
    class Odd(tidings.Event, topic="results", type="odd.v1", key=None):
        model_config = ConfigDict(json_schema_extra=lambda schema: schema.__delitem__("absent"))

    service = Service("worker")

    @service.on
    async def work(job: Job, cx: Cx) -> None:
        cx.emit(Odd())

    node = await tidings_node(service)
    await node.publish(Job())
    await node.wait_until_settled()
    assert await node.published(Odd) == [Odd()]
