"""Runs `examples/auction.py`."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import uvicorn
from support import until

from tidings.testing import StartNode


@pytest.fixture
def auction(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(Path(__file__).parents[1] / "examples")
    return import_module("auction")


@asynccontextmanager
async def browsing(app: Any) -> AsyncIterator[aiohttp.ClientSession]:
    server = uvicorn.Server(uvicorn.Config(app, port=0, log_config=None))
    serving = asyncio.create_task(server.serve())
    await until(lambda: server.started)
    url = f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    try:
        async with aiohttp.ClientSession(url, raise_for_status=True) as browser:
            yield browser
    finally:
        server.should_exit = True
        await serving


async def next_event(stream: aiohttp.ClientResponse) -> dict[str, Any]:
    lines = (await stream.content.readuntil(b"\n\n")).decode().strip().splitlines()
    fields = dict(line.split(": ", 1) for line in lines)
    return fields | {"data": json.loads(fields["data"])}


async def test_a_browser_resumes_its_stream_and_sees_the_sale(
    auction: Any, tidings_node: StartNode
) -> None:
    node, live = await tidings_node(), "/auctions/vase/live"
    async with browsing(auction.app) as browser:

        async def bid(bidder: str, cents: int) -> Any:
            body = {"auction": "vase", "bidder": bidder, "cents": cents}
            return await (await browser.post("/bids", json=body)).json()

        async with browser.get(live) as stream:
            first = await next_event(stream)
        assert (first["event"], first["data"]) == ("state", None)
        await until(lambda: not auction.auctions.client._watchers._n_watchers)
        replies = [await bid("ada", 500), await bid("bob", 400), await bid("cy", 600)]
        assert replies == [True, False, True]

        async with browser.get(live, headers={"last-event-id": first["id"]}) as stream:
            events = [await next_event(stream) for _ in range(3)]
            seen = [(event["event"], event["data"]["bidder"]) for event in events]
            assert seen == [("change", "ada"), ("change", "cy"), ("state", "cy")]
            await node.advance(minutes=2)
            assert (await next_event(stream))["data"]["is_sold"]

        assert not await bid("ada", 900)
        leaderboard = await (await browser.get("/leaderboard")).json()
        assert leaderboard == {"cy": {"n_wins": 1, "cents": 600}}


async def test_after_an_outage_a_timely_bid_wins_and_a_late_one_does_not(
    auction: Any, tidings_node: StartNode
) -> None:
    node = await tidings_node(auction.auctions)
    await node.ask(auction.auctions, auction.Bid(auction="vase", bidder="ada", cents=500))
    await node.stop_services()
    for seconds, bidder, cents in [(30, "timely", 600), (90, "late", 700)]:
        await node.advance(seconds)
        await node.publish(auction.Bid(auction="vase", bidder=bidder, cents=cents))
    await node.start_services(auction.auctions)
    await node.advance(1)
    sold = auction.Sold(auction="vase", bidder="timely", cents=600)
    assert await node.published(auction.Sold) == [sold]
