"""Watchers miss and repeat nothing, outlast outages, and hold up nobody."""

import asyncio
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import aclosing
from itertools import count, islice
from pathlib import Path
from typing import Any, assert_type

import pytest
from fake_node import Call, fake_node, forward_to, hang
from pydantic import BaseModel, Field
from support import Add, Job, until
from test_history import ADDED, counter
from test_long_work import serving

import tidings
from tidings import ChangeUpdate, History, ResetUpdate, Service, StateUpdate, Update
from tidings.testing import StartNode


@pytest.fixture(params=["auto", "http"])
def transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIDINGS_CLIENT__TRANSPORT", request.param)


def text_of(update: Update[int, int]) -> str:
    if update.kind == "change":
        return f"change {update.number}: {assert_type(update.value, int)}"
    return f"{update.kind} {update.number}: {assert_type(update.state, int | None)}"


async def take(updates: AsyncIterator[Update[int, int]], n_updates: int) -> list[str]:
    async with asyncio.timeout(60):
        return [text_of(await anext(updates)) for _ in range(n_updates)]


async def take_changes(updates: AsyncIterator[Update[int, int]], last: int) -> list[int]:
    numbers = []
    async with asyncio.timeout(60):
        async for update in updates:
            assert not isinstance(update, ResetUpdate)
            if isinstance(update, ChangeUpdate):
                numbers.append(update.number)
                if update.number == last:
                    break
    return numbers


async def test_a_watch_begins_with_the_state_and_resumes_from_any_position(
    tidings_node: StartNode, transport: None
) -> None:
    node = await tidings_node(service := counter())
    history = node.history(service, "a", ADDED)
    updates = history.watch(after="")
    first = await anext(updates)
    assert first == StateUpdate(0, first.position, None)
    for by in (5, 6):
        await node.ask(service, Add(by=by))
    expected = ["change 1: 5", "change 2: 6", "state 2: 11"]
    assert await take(updates, 3) == expected
    for after in (first.position, 0):
        assert await take(history.watch(after=after), 3) == expected
    [change] = await history.range(limit=1)
    for after in (change.position, 1):
        assert await take(history.watch(after=after), 2) == expected[1:]

    def watch_blocking() -> None:
        with tidings.Client() as client:
            updates = client.history(service, "a", ADDED).watch(after=0)
            assert list(map(text_of, islice(updates, 3))) == expected
            updates.close()
            assert next(client.watch("counter", "a")).state == 11
            assert not client._of_process()._watchers._n_watchers

    await asyncio.to_thread(watch_blocking)


async def test_a_watch_of_the_state_skips_to_the_latest(tidings_node: StartNode) -> None:
    node = await tidings_node(service := counter())
    updates = node.watch(service, "a")
    assert await take(updates, 1) == ["state 0: None"]
    await node.publish_all([Add()] * 3)
    await node.wait_until_settled()
    assert await take(updates, 1) == ["state 3: 3"]
    await node.publish(Job())
    assert await take(updates, 1) == ["state 0: None"]


async def test_a_watcher_is_reset_after_trimming_and_after_deletion(
    tidings_node: StartNode,
) -> None:
    node = await tidings_node(service := counter(History(int, keep=2)))
    updates = node.history(service, "a", ADDED).watch()
    await anext(updates)
    rounds: list[tuple[list[tidings.Event], list[str]]] = [
        ([Add()] * 3, ["reset 3: 3"]),
        ([Add()], ["change 4: 1", "state 4: 4"]),
        ([Job(), *[Add(by=2)] * 5], ["reset 5: 10"]),
        ([Job()], ["reset 0: None"]),
        ([Add(by=7)], ["change 1: 7", "state 1: 7"]),
    ]
    for events, expected in rounds:
        await node.publish_all(events)
        await node.wait_until_settled()
        assert await take(updates, len(expected)) == expected


async def test_a_watcher_misses_nothing_when_responses_are_lost(
    tidings_node: StartNode, transport: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Several requests in a row also run out of time."""
    monkeypatch.setattr("tidings._watchers._RETRY_FOR", 0.2)
    node, calls = await tidings_node(service := counter()), count()

    async def lose_most(call: Call) -> tuple[int, Any]:
        response = await forward_to(node.url)(call)
        if (turn := next(calls) % 6) == 0 and call.socket:
            await call.socket.close()
        return response if turn == 5 else (429 if turn == 1 else 502, "lost")

    async with fake_node(lose_most) as proxy, tidings.AsyncClient(server=proxy.url) as client:
        updates = client.history(service, "a", ADDED).watch(after=0)
        watching = asyncio.create_task(take_changes(updates, 20))
        for _ in range(20):
            await node.ask(service, Add())
            await asyncio.sleep(0.05)
        assert await watching == list(range(1, 21))


async def test_watchers_resume_after_their_node_is_killed(tmp_path: Path, transport: None) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    url, service, seen_blocking = f"http://127.0.0.1:{port}", counter(), list[int]()

    def watch_blocking() -> None:
        for update in blocking.history(service, "a", ADDED).watch(after=0):
            if update.kind == "change":
                seen_blocking.append(update.number)
                if update.number == 6:
                    return

    with tidings.Client(server=url) as blocking:
        async with (
            tidings.Instance(service, server=url, drain_timeout=0) as instance,
            tidings.AsyncClient(server=url, timeout=60) as client,
        ):
            updates = client.history(service, "a", ADDED).watch(after=0)
            async with serving(tmp_path, port, signal.SIGKILL):
                await instance.wait_until_ready(60)
                watching = asyncio.gather(
                    take_changes(updates, 6), asyncio.to_thread(watch_blocking)
                )
                await client.publish_all([Add()] * 3)
                await until(lambda: len(seen_blocking) == 3)
            async with serving(tmp_path, port, signal.SIGKILL):
                await client.publish_all([Add()] * 3)
                seen, _ = await watching
    assert seen == seen_blocking == [1, 2, 3, 4, 5, 6]


async def test_more_watchers_than_a_socket_takes_hold_up_no_request(
    tidings_node: StartNode,
) -> None:
    """The watchers share the service's client, and are all waiting when it asks."""
    node = await tidings_node(service := counter())
    client, n_waiting = service.client, 0

    async def watch() -> list[str]:
        nonlocal n_waiting
        async with aclosing(client.history(service, "a", ADDED).watch()) as updates:
            await anext(updates)
            n_waiting += 1
            return await take(updates, 1)

    watching = asyncio.gather(*(watch() for _ in range(1200)))
    await until(lambda: n_waiting == 1200)
    assert list(client._watchers._n_watchers.values()) == [500, 500, 200]
    await client.publish(Add(key="b"))
    assert await client.ask(service, Add(key="b")) == 2
    await node.publish(Add(by=3))
    assert await watching == 1200 * [["change 1: 3"]]
    assert not client._watchers._n_watchers


async def test_a_permanent_error_ends_a_watch(tidings_node: StartNode) -> None:
    node = await tidings_node(service := counter())
    await node.ask(service, Add())
    for updates in (node.watch("misspelled", "a"), node.watch(service, "a", after="nonsense")):
        with pytest.raises(tidings.Refused):
            await anext(updates)
    with pytest.raises(tidings.UnreadableState):
        await anext(node.history(service, "a", History(str)).watch(after=0))


@pytest.mark.parametrize("ending", ["close", "cancel"])
async def test_an_ended_watch_closes_its_connection(ending: str) -> None:
    async with fake_node(hang) as server, tidings.AsyncClient(server=server.url) as client:
        watching = asyncio.ensure_future(anext(client.watch("counter", "a"), "ended"))
        await until(lambda: server.calls)
        if ending == "close":
            await client.close()
            assert await watching == "ended"
        else:
            watching.cancel()
        await until(lambda: server.sockets[0].closed)
        assert server.n_upgrades == 1


async def test_closing_either_client_ends_a_watch_during_an_outage(transport: None) -> None:
    async def fail(call: Call) -> tuple[int, Any]:
        return 502, "Bad Gateway"

    async with fake_node(fail) as server:
        async with tidings.AsyncClient(server=server.url) as client:
            with tidings.Client(server=server.url) as blocking:
                watching = asyncio.gather(
                    anext(client.watch("first", "a"), None),
                    asyncio.to_thread(next, blocking.watch("second", "a"), None),
                )
                await until(lambda: len({call.path for call in server.calls}) == 2)
        assert list(await asyncio.wait_for(watching, 60)) == [None, None]


async def test_a_watch_skips_unknown_kinds_and_relays_its_own_types() -> None:
    class Note(BaseModel):
        text: str = Field(alias="Text")

    old = {"version": 1, "value": "a\nb"}
    change = {"number": 1, "position": "p2", "time": "2030-01-01T00:00:00Z", **old}
    pages = [
        [{"kind": "novel", "number": 0, "position": "p1"}],
        [],
        [
            {"kind": "change", "number": 1, "position": "p2", "change": change},
            {"kind": "state", "number": 1, "position": "p3", "state": old},
            {"kind": "reset", "number": 0, "position": "p4"},
        ],
    ]

    async def answer(call: Call) -> tuple[int, Any]:
        return 200, {"updates": pages.pop(0)}

    def upgrade(version: int, text: str) -> Note:
        return Note(Text=text)

    notes = Service("notes", state=Note, initial=lambda: Note(Text=""), version=2, upgrade=upgrade)
    async with fake_node(answer) as server, tidings.AsyncClient(server=server.url) as client:
        updates = client.history(notes, "a", History(Note, version=2, upgrade=upgrade)).watch()
        assert [(await anext(updates)).to_sse() for _ in range(3)] == [
            'event: change\nid: p2\ndata: {"Text":"a\\nb"}\n\n',
            'event: state\nid: p3\ndata: {"Text":"a\\nb"}\n\n',
            "event: reset\nid: p4\ndata: null\n\n",
        ]
    assert ["after=p1" in call.path for call in server.calls] == [False, True, True]
