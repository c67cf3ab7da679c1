"""A handler replies later, with a ticket that another handler answers."""

import asyncio
import copy
from datetime import UTC, datetime, timedelta
from typing import assert_type

import pytest
from msgspec import Raw
from pydantic import BaseModel, ValidationError
from support import ONCE, unanswered

import tidings
from tidings import Batch, Cx, RawEvent, Service, Ticket
from tidings._json_schema import schema_of
from tidings._postgres.replies import to_column
from tidings._wire import Outcome
from tidings.failure import Unstorable
from tidings.testing import StartNode, TestCx, make_ticket
from tidings.ticket import _crc32c


class Receipt(BaseModel):
    cents: int


class Checkout(tidings.Request[Receipt], topic="carts", type="checkout.v1", key="cart"):
    cart: str


class Placed(tidings.Event, topic="orders", type="placed.v1", key="cart", strict=True):
    cart: str
    ticket: Ticket[Receipt]


async def checkout(request: Checkout, cx: Cx) -> Ticket[Receipt]:
    ticket = cx.ticket(request, within=timedelta(minutes=10), services=["orders"])
    assert_type(ticket, Ticket[Receipt])
    cx.emit(Placed(cart=request.cart, ticket=ticket))
    return ticket


def test_a_ticket_is_a_text_that_keeps_the_type_of_its_reply() -> None:
    ticket = make_ticket(Checkout)
    encoded = Placed(cart="a", ticket=ticket).model_dump_json()
    assert encoded == f'{{"cart":"a","ticket":"{ticket}"}}'
    assert schema_of(Placed, "validation")["properties"]["ticket"]["type"] == "string"
    read = Placed.model_validate_json(encoded).ticket
    for same in (read, copy.deepcopy(read), Ticket[Receipt](str(ticket))):
        assert same == ticket
        with pytest.raises(Unstorable, match="reply cannot be encoded"):
            TestCx().reply_to(same, "thanks")  # type: ignore[misc]


def test_a_changed_ticket_is_refused() -> None:
    assert _crc32c(b"123456789") == 0xE3069283
    ticket = make_ticket(Checkout)
    for index, character in enumerate(ticket):
        changed = ticket[:index] + ("B" if character == "A" else "A") + ticket[index + 1 :]
        for text in (changed, ticket[:index], f"{ticket}.x"):
            with pytest.raises(tidings.BadTicket):
                Ticket(text)
    with pytest.raises(ValidationError, match="not a ticket"):
        Placed.model_validate({"cart": "a", "ticket": "t1.forged"})


async def test_a_test_context_makes_tickets_and_records_their_first_replies() -> None:
    now = datetime(2026, 1, 1, tzinfo=UTC)
    cx: TestCx = TestCx(now=now)
    ticket = await checkout(Checkout(cart="a"), cx)
    assert ticket.deadline == now + timedelta(minutes=10)
    assert cx.reply_to(ticket, Receipt(cents=1)) and cx.reply_to(ticket, Receipt(cents=2))
    assert not cx.reply_to(make_ticket(Checkout, deadline=now), Receipt(cents=3))
    assert cx.replies == {ticket: Receipt(cents=1)}
    with pytest.raises(Unstorable, match="9 services; the limit is 8"):
        cx.ticket(Checkout(cart="a"), 1, services=list("abcdefgh"))
    # A reply that nobody gets is not encoded.
    assert cx.reply_to(Ticket("t1.void"), float("nan"))
    assert not cx.reply_to(Ticket(str(make_ticket(Checkout, deadline=now))), float("nan"))


@pytest.mark.parametrize("reply", ['{"$tidings":{}}', '{"$tidings":1,"other":2}'])
def test_the_inbox_wraps_a_reply_that_any_library_might_take_for_its_wrapper(reply: str) -> None:
    column = to_column(Outcome("t", "ack", reply=Raw(reply)))
    assert column == f'{{"$tidings":{{"reply":{reply}}}}}'


async def test_a_batch_and_a_reaction_answer_tickets(tidings_node: StartNode) -> None:
    carts, orders = Service("carts"), Service("orders", retry=ONCE)
    carts.on(checkout)

    @orders.on
    def placed(batch: Batch[Placed]) -> None:
        for item in batch:
            item.reply_to(item.event.ticket, Receipt(cents=950))
            item.reply_to(item.event.ticket, Receipt(cents=1))
            if item.key == "broken":
                item.fail(tidings.Fatal("no stock"))

    @orders.on_dead_letter
    async def refuse(order: Placed, error: tidings.FinalError, cx: Cx) -> None:
        cx.reply_to(order.ticket, Receipt(cents=0))

    node = await tidings_node(carts, orders, repeat_every_event=True)
    await node.publish(Checkout(cart="unasked"))
    assert await node.ask(carts, Checkout(cart="a")) == Receipt(cents=950)
    assert await node.ask(carts, Checkout(cart="broken")) == Receipt(cents=0)
    await node.publish(RawEvent("orders", "placed.v1", {"cart": "b", "ticket": "t1.x"}, "b"))
    await node.wait_until_settled()
    dead = {it.key: it.reason for it in await node.dead_letters(orders)}
    assert dead == {"broken": "fatal", "b": "undecodable"}


async def test_a_ticket_in_a_state_expires_for_both_sides(tidings_node: StartNode) -> None:
    class Cart(BaseModel):
        ticket: Ticket[Receipt] | None = None
        is_answered: bool | None = None

    carts = Service("carts", state=Cart)

    @carts.on
    async def wait(request: Checkout, cx: Cx[Cart]) -> Ticket[Receipt]:
        cx.state.ticket = cx.ticket(request, within=60)
        cx.set_timer("answer", 120)
        return cx.state.ticket

    @carts.timer("answer")
    async def answer(cx: Cx[Cart]) -> None:
        assert cx.state.ticket
        cx.state.is_answered = cx.reply_to(cx.state.ticket, Receipt(cents=1))

    node = await tidings_node(carts)
    asking = asyncio.create_task(node.ask(carts, Checkout(cart="a"), timeout=60))
    await node.advance(minutes=3)
    with pytest.raises(tidings.AskExpired):
        await asking
    cart = await node.state(carts, "a")
    assert cart and cart.is_answered is False


async def test_a_forgotten_ticket_is_a_dead_letter(tidings_node: StartNode) -> None:
    carts, batches = Service("carts"), Service("batches")

    @carts.on
    async def forget(request: Checkout, cx: Cx) -> None:
        cx.ticket(request, within=60)

    @batches.on
    async def forget_all(batch: Batch[Checkout]) -> None:
        for item in batch:
            item.ticket(item.event, within=60)

    node = await tidings_node(carts, batches)
    for service in (carts, batches):
        with pytest.raises(tidings.DeadLettered, match="handler took a ticket"):
            await node.ask(service, Checkout(cart="a"))


async def test_a_timeout_in_a_test_names_the_service_without_a_right(
    tidings_node: StartNode,
) -> None:
    carts, strangers = Service("carts"), Service("strangers")
    carts.on(checkout)

    @strangers.on
    async def placed(order: Placed, cx: Cx) -> None:
        cx.reply_to(order.ticket, Receipt(cents=1))

    node = await tidings_node(carts, strangers)
    asking = asyncio.create_task(node.ask(carts, Checkout(cart="a"), id="1"))
    await node.wait_until_settled()
    timeout = await unanswered(lambda: node.ask(carts, Checkout(cart="a"), id="1", timeout=0.2))
    assert "strangers: 1 event retrying" in str(timeout)
    asking.cancel()
