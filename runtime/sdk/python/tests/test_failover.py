"""Clients and services behind nodes and proxies that fail."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import parse_qsl

import pytest
from fake_node import STORED, Call, fake_node, forward_to, hang, store
from support import Add, Job

import tidings
from tidings.testing import StartNode, TestNode

DOWN = "http://127.0.0.1:1"


@pytest.fixture(autouse=True, params=["auto", "http"])
def transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIDINGS_CLIENT__TRANSPORT", request.param)


@pytest.fixture
async def node(tidings_node: StartNode) -> TestNode:
    return await tidings_node()


@pytest.fixture
async def bad_urls(node: TestNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[str]]:
    """A closed port, a server that hangs, and a proxy that loses each answer of the node."""
    monkeypatch.setattr("random.choice", lambda urls: urls[0])
    monkeypatch.setattr("tidings._transport.PATIENCE", 0.3)
    monkeypatch.setattr("tidings._subscription._WAIT_MS", 200)

    async def lose(call: Call) -> tuple[int, Any]:
        await forward_to(node.url)(call)
        return 502, "Bad Gateway"

    async with fake_node(hang) as hanging, fake_node(lose) as losing:
        yield [DOWN, f"{hanging.url}/hangs", f"{losing.url}/loses/"]


async def test_requests_reach_the_healthy_node_and_count_once(
    node: TestNode, bad_urls: list[str]
) -> None:
    service, urls = tidings.Service("counter", state=int), [*bad_urls, node.url]

    @service.on
    async def add(add: Add, cx: tidings.Cx[int]) -> int:
        cx.state += add.by
        return cx.state

    async with (
        tidings.Instance(service, server=urls) as instance,
        tidings.AsyncClient(server=urls) as client,
    ):
        await instance.wait_until_ready()
        published = await client.publish(tidings.RawEvent("jobs", "add.v1", {"key": "a"}, "a"))
        assert published.is_duplicate
        assert await client.ask(service, Add()) == 2


async def test_an_error_says_whether_the_event_may_be_stored(bad_urls: list[str]) -> None:
    for url in bad_urls:
        async with tidings.AsyncClient(server=url, timeout=2) as client:
            with pytest.raises(tidings.Unavailable, match=url.rstrip("/")) as raised:
                await client.publish(tidings.RawEvent("jobs", "job.v1", {}))
            assert raised.value.is_outcome_unknown == (url != DOWN)
            assert len(raised.value.event_ids) == 1


async def test_the_blocking_client_fails_over_and_fails_in_the_same_way(
    node: TestNode, bad_urls: list[str]
) -> None:
    event = tidings.RawEvent("jobs", "job.v1", {})

    def publish() -> None:
        with tidings.Client(server=[*bad_urls, node.url]) as client:
            assert client.publish(event).offset == 1
            assert client.publish(event).offset == 2
        for url in bad_urls:
            with pytest.raises(tidings.Unavailable, match=url.rstrip("/")) as raised:
                tidings.Client(server=url, timeout=2).publish(event)
            assert raised.value.is_outcome_unknown == (url != DOWN)

    await node.publish(event)
    await asyncio.to_thread(publish)


async def test_a_connection_that_was_closed_while_idle_leaves_no_doubt_about_an_event() -> None:
    event = tidings.RawEvent("jobs", "job.v1", {})
    async with fake_node(store) as server:
        client = tidings.Client(server=server.url, timeout=5)
        await asyncio.to_thread(client.publish, event)
    with pytest.raises(tidings.Unavailable) as raised:
        await asyncio.to_thread(client.publish, event)
    assert not raised.value.is_outcome_unknown


async def test_a_refused_service_says_why_it_is_not_ready(node: TestNode) -> None:
    service = tidings.Service("worker")

    @service.on
    async def work(job: Job) -> None:
        pass

    async with tidings.Instance(service, token="tidings:worker:wrong") as instance:
        with pytest.raises(tidings.Refused) as refused:
            await service.publish(Job())
        assert refused.value.status == 401
        with pytest.raises(TimeoutError, match=r"worker is not ready: .*T0212"):
            await instance.wait_until_ready(0.2)


async def test_a_blocked_loop_is_not_blamed_on_the_node() -> None:
    """The server shares the event loop, and blocks it beyond the timeout of the client."""

    async def answer(call: Call) -> tuple[int, Any]:
        time.sleep(4)
        # The overdue timer must fire before the response arrives.
        await asyncio.sleep(0.05)
        return STORED

    async with (
        fake_node(answer) as server,
        tidings.AsyncClient(server=server.url, timeout=2) as client,
    ):
        assert (await client.publish(tidings.RawEvent("jobs", "job.v1", {}))).offset == 7


async def test_a_pending_request_is_not_published_again() -> None:
    """The node fails between the parts of the wait."""
    requests = []

    async def answer(call: Call) -> tuple[int, Any]:
        if call.method == "PUT":
            return 200, {}
        path, _, query = call.path.partition("?")
        requests.append(f"{call.method} {path} {dict(parse_qsl(query)).get('id')}")
        if len(requests) == 3:
            return 502, "Bad Gateway"
        outcome = "pending" if len(requests) < 4 else "replied"
        return 200, {"offset": 7, "outcome": outcome, "reply": 1}

    async with (
        fake_node(answer) as server,
        tidings.AsyncClient(server=server.url) as client,
    ):
        assert await client.ask("counter", Add(), id="a") == 1
    waits = 3 * ["GET /v1/topics/jobs/events/7/reply a"]
    assert requests == ["POST /v1/topics/jobs/events None", *waits]


async def test_a_retry_ends_when_the_cluster_may_have_forgotten_its_id(
    node: TestNode, bad_urls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer to the first attempt is lost, and the outage after it lasts eleven minutes."""
    await node.publish(Job())
    outage = 0

    async with tidings.AsyncClient(server=[bad_urls[2], node.url], timeout=3600) as client:
        leave = client._transport.nodes.leave

        def leave_much_later(url: str) -> None:
            nonlocal outage
            outage = 660
            leave(url)

        monkeypatch.setattr(client._transport.nodes, "leave", leave_much_later)
        monkeypatch.setattr("tidings._transport.monotonic", lambda: time.monotonic() + outage)
        with pytest.raises(tidings.Unavailable, match="remembers IDs only for 600") as raised:
            await client.publish(tidings.RawEvent("jobs", "other.v1", {}), id="a")
    assert (raised.value.is_outcome_unknown, raised.value.event_ids) == (True, ["a"])
