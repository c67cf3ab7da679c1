"""A key's history, the time at which an event was stored, and readers that are too old."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any, assert_type

import pytest
from fake_node import Call, fake_node, hang
from pydantic import BaseModel
from support import ONCE, Add, Job, Rehearsal, operate

import tidings
from tidings import Cx, History, Map, Service
from tidings.failure import Unstorable
from tidings.testing import StartNode, TestCx

ADDED = History(int)
TEXTS = History(str)
SEEN = Map("seen", int, int)


def counter(history: History[int] = ADDED, **options: Any) -> Service[int]:
    """`Add` appends its number, and `Job` deletes the state."""
    service = Service("counter", state=int, **options)

    @service.on
    async def add(add: Add, cx: Cx[int]) -> int:
        cx.state += add.by
        cx.append(history, add.by)
        return cx.state

    @service.on
    async def delete(job: Job, cx: Cx[int]) -> None:
        cx.delete_state()

    return service


def numbers(changes: list[tidings.Change[Any]]) -> list[int]:
    return [change.number for change in changes]


async def test_both_clients_page_through_changes_and_read_past_states(
    tidings_node: StartNode,
) -> None:
    service = counter(History(int, keep=4))
    node = await tidings_node(service, repeat_every_event=True)
    await node.publish_all(Add(key="a/b c", by=by) for by in range(1, 7))
    await node.wait_until_settled()

    history = node.history(service, "a/b c", ADDED)
    changes = assert_type(await history.range(), list[tidings.Change[int]])
    assert [(it.number, it.value) for it in changes] == [(n, n) for n in (3, 4, 5, 6)]
    assert changes[0].time.tzinfo
    assert numbers(await history.range(after=3, before=6)) == [4, 5]
    assert numbers(await history.range(reverse=True, limit=2)) == [6, 5]
    assert await history.range(limit=0) == await node.history(service, "b", ADDED).range() == []
    assert assert_type(await history.state_at(4), int | None) == 10
    with pytest.raises(tidings.Refused) as trimmed:
        await history.state_at(2)
    assert (trimmed.value.status, trimmed.value.code) == (404, "T0301")

    def read_blocking() -> None:
        with tidings.Client() as client:
            history = client.history("counter", "a/b c", ADDED)
            assert (history.range(), history.state_at(6)) == (changes, 21)

    await asyncio.to_thread(read_blocking)


@pytest.mark.parametrize("change", ["x", "x" * 700], ids=["small", "large"])
async def test_a_range_follows_pages_that_end_by_count_or_by_size(
    tidings_node: StartNode, change: str
) -> None:
    service = Service("notes", state=int)

    @service.on
    def note(job: Job, cx: Cx[int]) -> None:
        for _ in range(700):
            cx.append(TEXTS, change)

    node = await tidings_node(service)
    await node.publish_all([Job()] * 3)
    await node.wait_until_settled()
    history = node.history(service, "a", TEXTS)
    assert numbers(await history.range()) == list(range(1, 2101))
    found = await history.range(after=5, reverse=True, limit=1500)
    assert numbers(found) == list(range(2100, 600, -1))


async def test_only_the_changes_of_a_successful_call_after_its_deletion_count(
    tidings_node: StartNode,
) -> None:
    service = Service("notes", state=int)

    @service.on
    async def note(job: Job, cx: Cx[int]) -> None:
        cx.append(TEXTS, job.action)
        if job.action == "skip":
            raise tidings.Skip
        if job.action == "delete":
            cx.delete_state()
            cx.append(TEXTS, "anew")

    node = await tidings_node(service)
    await node.publish_all(Job(action=action) for action in ("old", "delete", "skip", "last"))
    await node.wait_until_settled()
    history = node.history(service, "a", TEXTS)
    assert [(it.number, it.value) for it in await history.range()] == [(1, "anew"), (2, "last")]
    assert await history.state_at(1) is None


async def test_a_map_is_read_after_an_append_of_the_same_run_has_committed(
    tidings_node: StartNode,
) -> None:
    """The step commits the earlier event's append, which changes the revision of the entries."""
    service, runs = Service("counter", state=int), list[object]()

    @service.on
    async def fill(job: Job, cx: Cx[int]) -> None:
        cx.map(SEEN).set(1, 7)

    @service.on
    async def add(add: Add, cx: Cx[int]) -> None:
        runs.append(cx._row)
        if add.by == 2:
            await cx.step("commit", lambda _key: None)
            cx.state = await cx.map(SEEN).get(1) or 0
        cx.append(ADDED, add.by)

    node = await tidings_node(service)
    await node.publish(Job())
    await node.wait_until_settled()
    # The node sends several events in one run once it has seen that their handler is quick.
    async with asyncio.timeout(60):
        while not runs or runs[-2] is not runs[-1]:
            runs.clear()
            await node.publish_all([*[Add(by=1)] * 200, Add(by=2)])
            await node.wait_until_settled()
            assert len(runs) == 201
    assert await node.state(service, "a") == 7


async def test_old_changes_are_upgraded_and_newer_ones_are_unreadable(
    tidings_node: StartNode,
) -> None:
    node = await tidings_node(counter(History(int, version=2)))
    await node.ask("counter", Add(by=3))
    texts = History(str, version=3, upgrade=lambda version, old: f"{old} of {version}")
    [change] = await node.history("counter", "a", texts).range()
    assert change.value == "3 of 2"
    with pytest.raises(tidings.UnreadableState, match=r"at number 1 .* change has version 2"):
        await node.history("counter", "a", ADDED).range()


async def test_workflows_and_steps_cannot_append(tidings_node: StartNode) -> None:
    service = Service("flows", state=int)

    @service.workflow
    async def flow(add: Add, wf: tidings.Workflow[int]) -> int:
        await wf.once("note", lambda cx: cx.append(ADDED, add.by))
        return add.by

    @service.on(on_max_attempts="dead_letter")
    def work(job: Job, cx: Cx[int]) -> None:
        cx.step("note", lambda _key: cx.append(ADDED, 2))

    node = await tidings_node(service)
    run = await node.start_workflow(service, Add(key="b"))
    await node.publish(Job())
    await node.wait_until_settled()
    with pytest.raises(tidings.RunTimeout, match="a workflow cannot append"):
        await run.result(timeout=0)
    [dead] = await node.dead_letters(service)
    assert "appends to the history" in dead.error


def test_a_test_context_records_changes_and_rejects_what_cannot_be_stored() -> None:
    cx = TestCx(state=0)
    cx.append(TEXTS, "dropped")
    cx.delete_state()
    cx.append(TEXTS, "kept")
    wrong: list[tuple[Any, Any, str]] = [
        (TEXTS, 7, "cannot be encoded"),
        (TEXTS, "x" * 128 * 1024, "the limit is 131072"),
        (History(str, version=2), "", "two versions"),
    ]
    for history, change, reason in wrong:
        with pytest.raises(Unstorable, match=reason):
            cx.append(history, change)
    assert cx.changes(TEXTS) == ["kept"]
    with pytest.raises(Unstorable, match="state="):
        TestCx().append(TEXTS, "")
    with pytest.raises(tidings.PlanError, match="keep is 0"):
        History(int, keep=0)


async def test_the_stored_time_ignores_the_publisher_and_a_retry(tidings_node: StartNode) -> None:
    service, times = Service("clock"), list[tuple[datetime, datetime]]()

    @service.on
    def work(job: Job, cx: Cx) -> None:
        times.append((cx.blocking_stored_at(), cx.now()))
        if len(times) == 1:
            raise tidings.RetryIn(3600)

    node = await tidings_node(service)
    backdated = {"type": "job.v1", "key": "a", "data": {"key": "a"}, "time": "2001-01-01T00:00:00Z"}
    await operate(node, "POST", "/v1/topics/jobs/events", backdated)
    await node.advance(hours=2)
    (stored_at, first_now), (stored_again_at, second_now) = times
    assert stored_at == stored_again_at
    assert abs(first_now - stored_at) < timedelta(minutes=1) < second_now - stored_at


async def test_the_stored_time_is_read_once_and_its_failure_uses_no_attempt() -> None:
    service, noon = Service("clock", retry=ONCE), datetime(2030, 1, 1, 12, tzinfo=UTC)
    responses: list[Any] = [noon, tidings.Unavailable("no leader")]

    async def read(*_: object) -> Any:
        if isinstance(response := responses.pop(), Exception):
            raise response
        return response

    @service.on
    async def work(job: Job, cx: Cx) -> None:
        with suppress(tidings.Unavailable):
            assert await cx.stored_at() == await cx.stored_at() == noon

    run = Rehearsal(service, _read_stored_time=read)
    assert [(await run.handle(Job()))["outcome"] for _ in range(2)] == ["unavailable", "ack"]
    assert await TestCx(now=noon).stored_at() == TestCx(stored_at=noon).blocking_stored_at() == noon


async def test_the_stored_time_of_a_missing_event_is_not_awaited(tidings_node: StartNode) -> None:
    await tidings_node(counter())
    missing: Any = SimpleNamespace(topic="jobs", offset=7)
    async with tidings.AsyncClient() as client:
        with pytest.raises(Unstorable, match="the stored time cannot be read"):
            await client._read_stored_time("counter", missing, 5)


async def test_a_reader_that_is_too_old_shows_in_the_status(tidings_node: StartNode) -> None:
    node = await tidings_node(counter(version=2))
    await node.ask("counter", Add())
    before = (await operate(node, "GET", "/v1/status"))["problems"]
    old = counter()
    async with tidings.AsyncClient() as client:
        history = client.history(old, "a", ADDED)
        for read in (
            client.state(old, "a"),
            client.state_with_entries(old, "a", SEEN),
            history.state_at(1),
            anext(client.states(old)),
            anext(client.watch(old, "a")),
            anext(history.watch()),
        ):
            with pytest.raises(tidings.UnreadableState, match="versions up to 1"):
                await read
    async with asyncio.timeout(60):
        while (problems := (await operate(node, "GET", "/v1/status"))["problems"]) == before:
            await asyncio.sleep(0.05)
    assert "counter" in str(problems)


@pytest.mark.parametrize("is_hanging", [False, True])
async def test_each_client_reports_once_and_ignores_a_failure(is_hanging: bool) -> None:
    class Empty(BaseModel):
        pass

    async def answer(call: Call) -> tuple[int, Any]:
        if call.method == "GET":
            return 200, {"version": 3, "state": {}}
        return await hang(call) if is_hanging else (404, "Not Found")

    old = Service("shop", state=Empty, version=2)
    async with fake_node(answer) as server:
        async with tidings.AsyncClient(server=server.url) as client:
            with tidings.Client(server=server.url) as blocking:
                for _ in range(2):
                    with pytest.raises(tidings.UnreadableState):
                        await client.state(old, "a")
                    with pytest.raises(tidings.UnreadableState):
                        await asyncio.to_thread(blocking.state, old, "a")
        reports = [(call.path, call.body) for call in server.calls if call.method == "POST"]
    assert reports == 2 * [("/v1/services/shop/state/old-readers", b'{"version":3,"supported":2}')]
