"""A live auction site: an actor for each auction, a leaderboard, and updates for browsers.

With `tidings serve` running, start it in this folder, and then watch and bid:

    uvicorn auction:app --timeout-graceful-shutdown 1
    curl -N localhost:8000/auctions/vase/live
    curl localhost:8000/bids --json '{"auction": "vase", "bidder": "ada", "cents": 500}'
"""

from datetime import datetime, timedelta
from typing import Annotated

from fastapi import FastAPI, Header
from fastapi.responses import StreamingResponse
from pydantic import BaseModel

import tidings

# An auction opens with its first bid, and closes when its highest bid has stood for this long.
GOING_TIME = timedelta(minutes=1)


class Bid(tidings.Request[bool], topic="bids", type="auction.bid.v1", key="auction"):
    """Its reply says whether it is now the highest bid."""

    auction: str
    bidder: str
    cents: int


class Sold(tidings.Event, topic="sales", type="auction.sold.v1", key="auction"):
    """An auction has closed."""

    auction: str
    bidder: str
    cents: int


class Auction(BaseModel):
    """The highest bid, and the deadline for the next one."""

    bidder: str = ""
    cents: int = 0
    ends_at: datetime | None = None
    is_sold: bool = False


class Score(BaseModel):
    """What one bidder has won."""

    n_wins: int = 0
    cents: int = 0


BIDS = tidings.History(Bid, keep=1000)

auctions = tidings.Service("auctions", state=Auction)
bidders = tidings.Service("bidders", state=Score)
app = FastAPI(lifespan=tidings.lifespan(auctions, bidders))


@auctions.on
async def place(bid: Bid, cx: tidings.Cx[Auction]) -> bool:
    """Accepts a higher bid that was stored in time, however late it is handled."""
    auction, placed_at = cx.state, await cx.stored_at()
    is_late = auction.ends_at is not None and placed_at >= auction.ends_at
    if auction.is_sold or is_late or bid.cents <= auction.cents:
        return False
    ends_at = placed_at + GOING_TIME
    cx.state = Auction(bidder=bid.bidder, cents=bid.cents, ends_at=ends_at)
    cx.append(BIDS, bid)
    cx.set_timer_at("close", ends_at)
    return True


@auctions.timer("close")
async def close(cx: tidings.Cx[Auction]) -> None:
    """Sells to the highest bidder."""
    cx.state.is_sold = True
    cx.emit(Sold(auction=cx.key, bidder=cx.state.bidder, cents=cx.state.cents))


@bidders.on(key_by=lambda sale: sale.bidder)
async def score(sale: Sold, cx: tidings.Cx[Score]) -> None:
    """Adds a sale to its winner's score."""
    cx.state.n_wins += 1
    cx.state.cents += sale.cents


@app.post("/bids")
async def post_bid(bid: Bid) -> bool:
    """Responds whether the bid is now the highest."""
    return await auctions.client.ask(auctions, bid)


@app.get("/auctions/{auction}/live")
async def live(auction: str, last_event_id: Annotated[str, Header()] = "") -> StreamingResponse:
    """Streams the state and each bid. A page's `EventSource` resumes this without a gap."""
    updates = auctions.client.history(auctions, auction, BIDS).watch(after=last_event_id)
    events = (update.to_sse() async for update in updates)
    return StreamingResponse(events, media_type="text/event-stream")


@app.get("/leaderboard")
async def leaderboard() -> dict[str, Score]:
    """Lists the bidders, the biggest spender first."""
    scores = {bidder: score async for bidder, score in bidders.client.states(bidders) if score}
    return dict(sorted(scores.items(), key=lambda entry: -entry[1].cents))
