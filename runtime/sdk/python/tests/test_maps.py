"""Maps in a key, keys of several fields, and the queries of the clients."""

import asyncio
import json
import random
from contextlib import suppress
from enum import Enum
from typing import Any, assert_type

import pytest
from msgspec import Raw
from pydantic import BaseModel, model_validator
from support import Add, Job, Rehearsal

import tidings
from tidings import Cx, Map, Service
from tidings._json_schema import schema_of
from tidings._row import MapDraft, Row
from tidings._wire import Entry, EntryPage, EntryQuery, StoredState
from tidings.event import encode
from tidings.failure import Unstorable
from tidings.testing import StartNode, TestCx


class Order(BaseModel):
    cents: int = 0


class Invoiced(tidings.Event, topic="invoices", type="invoiced.v1", key=("seller", "year")):
    seller: str
    year: int
    order: int = 0


class Size(Enum):
    LARGE = "xl"


OPEN = Map("open", int, Order)
COUNTS = Map("counts", str, int)
BY_DAY = Map("by_day", tuple[str, int], str)


class Store:
    """One stored map, whose pages have at most three entries."""

    def __init__(self, values: dict[str, Any], version: int = 1) -> None:
        self.values, self.version = values, version
        self.queries: list[EntryQuery] = []

    def rehearse(self, service: Service[Any], map: Map[Any, Any]) -> Rehearsal:
        state = {"version": 1, "revision": "delivered", "maps": {map.name: len(self.values)}}
        return Rehearsal(service, state, _read_entries=self.read)

    async def read(
        self, service: str, key: str, map: str, query: EntryQuery, _: float
    ) -> EntryPage:
        self.queries.append(query)
        names = [name for name in query.names or () if name in self.values]
        if query.names is None:
            names = [
                name
                for name in sorted(self.values, reverse=query.reverse)
                if (query.start or "") <= name < (query.to or "~")
                and name.startswith(query.prefix or "")
            ]
        page = names[: min(3, query.limit or 3)]
        entries = [Entry(it, self.version, Raw(json.dumps(self.values[it]))) for it in page]
        return EntryPage(entries, len(page) < len(names), len(self.values))

    def commit(self, writes: dict[str, Any]) -> None:
        kept = {} if writes.get("clear") else self.values
        self.values = {
            name: it for name, it in kept.items() if name not in writes.get("remove", ())
        }
        self.values |= writes.get("set", {})


def test_the_fields_of_a_key_are_joined_and_reach_the_schema() -> None:
    key = encode(Invoiced(seller="a/b%2F", year=2026), None, None).key
    assert key == "a%2Fb%252F/2026"
    assert tidings.join_key(True, Size.LARGE) == "true/xl"
    assert tidings.split_key(key) == ["a/b%2F", "2026"]
    assert schema_of(Invoiced, "serialization")["x-key"] == ["/seller", "/year"]
    with pytest.raises(tidings.PlanError, match="'yaer' is not a field"):

        class Misspelled(Invoiced, topic="invoices", type="other.v1", key=("seller", "yaer")):
            pass


async def test_names_sort_by_their_parts_and_values_are_checked() -> None:
    cx = TestCx(state=0, maps={BY_DAY: {("a", 10): "x", ("a", 9): "y", ("a/b", 1): "z"}})
    days = cx.map(BY_DAY)
    found = await days.range(prefix="a")
    assert assert_type(found, list[tuple[tuple[str, int], str]]) == [
        (("a", 9), "y"),
        (("a", 10), "x"),
    ]
    assert await days.range(after=("a", 9), reverse=True, limit=1) == [(("a", 10), "x")]
    days.remove(("a", 9))
    assert cx.entries(BY_DAY) == {("a", 10): "x", ("a/b", 1): "z"}
    cx.delete_state()
    assert await days.len() == 0
    wrong: list[tuple[Any, Any]] = [
        (("a", -1), ""),
        ("a", ""),
        (("a", 1), 7),
        (("a" * 1024, 1), ""),
    ]
    for name, value in [*wrong, (("a", 1), "x" * 300_000)]:
        with pytest.raises(Unstorable):
            days.set(name, value)


@pytest.mark.parametrize("seed", range(20))
async def test_the_calls_of_a_run_see_a_model_whatever_the_store_has_committed(seed: int) -> None:
    rng, names = random.Random(seed), [a + b for a in "abc" for b in "wxyz"]
    model = {name: -1 for name in rng.sample(names, 9)}
    store, service, seen = Store(dict(model)), Service("counts", state=int), dict[str, int]()
    uncommitted: list[dict[str, Any]] = []

    @service.on
    def change(job: Job, cx: Cx[int]) -> None:
        counts = cx.blocking_map(COUNTS)
        for name in rng.sample(names, 3):
            if (choice := rng.random()) < 0.5:
                seen[name] = rng.randrange(100)
                counts.set(name, seen[name])
            elif choice < 0.98:
                seen.pop(name, None)
                counts.remove(name)
            else:
                seen.clear()
                counts.clear()
            if uncommitted and rng.random() < 0.3:
                store.commit(uncommitted.pop(0))
            items, limit = sorted(seen.items()), rng.randrange(6)
            assert counts.len() == len(seen)
            assert counts.get_many(names) == seen
            assert counts.range(limit=limit) == items[:limit]
            assert counts.range(prefix="b") == [it for it in items if it[0].startswith("b")]
            before = [it for it in reversed(items) if it[0] < name]
            assert counts.range(stop=name, reverse=True, limit=limit) == before[:limit]
        if job.action == "skip":
            raise tidings.Skip

    run, n_changes = store.rehearse(service, COUNTS), 0
    for action in rng.choices(["ack", "skip"], [3, 1], k=12):
        seen.clear()
        seen.update(model)
        outcome = await run.handle(Job(action=action))
        assert outcome["outcome"] == action, outcome
        assert all((it.revision, it.changes) == ("delivered", n_changes) for it in store.queries)
        store.queries.clear()
        if action == "ack":
            model, n_changes = dict(seen), n_changes + 1
            uncommitted.append(outcome["maps"]["counts"])


async def test_an_entry_keeps_unknown_fields_and_a_newer_one_stops_its_key() -> None:
    service = Service("sellers", state=int)

    @service.on
    async def add(job: Job, cx: Cx[int]) -> None:
        with suppress(tidings.UnreadableState):
            await cx.map(OPEN).get(7)
        assert await cx.map(COUNTS).get("absent") is None
        cx.map(OPEN).set(7, Order(cents=2))

    name = "00000000000000000007"
    store = Store({name: {"cents": 1, "tier": 3}})
    outcome = await store.rehearse(service, OPEN).handle(Job())
    assert outcome["maps"] == {"open": {"version": 1, "set": {name: {"cents": 2, "tier": 3}}}}
    assert len(store.queries) == 1
    outcome = await Store({name: {}}, version=2).rehearse(service, OPEN).handle(Job())
    assert outcome["outcome"] == "unreadable_state" and "entry has version 2" in outcome["error"]


async def test_a_stale_revision_uses_no_attempt_whatever_the_handler_raises() -> None:
    service = Service("sellers", state=int)

    @service.on
    async def read(job: Job, cx: Cx[int]) -> None:
        try:
            await cx.map(OPEN).get(7)
        except Exception as error:
            raise tidings.Fatal from error

    async def refuse(*_: object) -> None:
        raise tidings.Refused("the entries have changed", 409, "T0317")

    run = Rehearsal(service, {"version": 1, "maps": {"open": 1}}, _read_entries=refuse)
    assert (await run.handle(Job()))["outcome"] == "unavailable"


async def test_the_next_call_gets_the_copy_that_the_check_has_read_back() -> None:
    decoded: list[int] = []

    class Counted(Order):
        _scratch: int = 0

        @model_validator(mode="after")
        def note(self) -> "Counted":
            decoded.append(self.cents)
            return self

    service = Service("sums", state=Counted)

    @service.on
    async def add(add: Add, cx: Cx[Counted]) -> None:
        cx.state.cents += add.by + cx.state._scratch
        cx.state._scratch = 1000
        if add.by == 100:
            raise tidings.Skip

    run = Rehearsal(service, {"version": 1, "value": {"cents": 0}})
    decoded.clear()
    for by in (1, 1, 100, 1):
        await run.handle(Add(by=by))
    assert decoded == [0, 1, 2, 2, 3]


async def test_entries_commit_with_the_state_and_both_clients_read_them(
    tidings_node: StartNode,
) -> None:
    sellers = Service("sellers", state=int)

    @sellers.on
    def invoiced(invoice: Invoiced, cx: Cx[int]) -> None:
        orders = cx.blocking_map(OPEN)
        orders.set(invoice.order, Order(cents=invoice.order))
        if invoice.order == 5:
            raise tidings.Skip
        if orders.len() > 10:
            [(oldest, _)] = orders.range(limit=1)
            orders.remove(oldest)
        cx.state = sum(order.cents for _, order in orders.range())

    node = await tidings_node(sellers, repeat_every_event=True)
    for orders in (range(8), range(8, 14)):
        await node.publish_all(Invoiced(seller="a/b", year=1, order=n) for n in orders)
        await node.wait_until_settled()
    await node.publish_all(Invoiced(seller=seller, year=2) for seller in ["a", "a/b", "a/bc"])
    await node.wait_until_settled()

    key, kept = ("a/b", 1), [n for n in range(3, 14) if n != 5]
    assert await node.map(sellers, key, OPEN).range() == [(n, Order(cents=n)) for n in kept]
    assert await node.state_with_entries(
        sellers, key, OPEN, reverse=True, limit=1
    ) == tidings.StateWithEntries(sum(kept), [(13, Order(cents=13))], 10, has_more=True)
    states = [("a%2Fb/1", sum(kept)), ("a%2Fb/2", None)]
    assert [it async for it in node.states(sellers, ("a/b",))] == states

    def read_blocking() -> None:
        with tidings.Client() as client:
            assert list(client.states(sellers, ("a/b",), limit=1)) == states[:1]
            orders = client.map(sellers, key, OPEN)
            assert (orders.len(), orders.get(4), orders.get(5)) == (10, Order(cents=4), None)

    await asyncio.to_thread(read_blocking)


@pytest.mark.parametrize("reverse", [False, True])
async def test_draining_a_map_fetches_each_entry_at_most_twice(reverse: bool) -> None:
    names = sorted(map(str, range(100, 200)), reverse=reverse)
    fetched: list[Entry] = []

    async def fetch(query: EntryQuery) -> EntryPage:
        found = [name for name in names if (query.start or "") <= name < (query.to or "z")]
        entries = [Entry(name, 1, Raw(b"0")) for name in found[: query.limit]]
        fetched.extend(entries)
        return EntryPage(entries=entries, more=len(found) > len(entries), count=len(names))

    row, draft = Row("key", StoredState(version=1, maps={"open": len(names)})), MapDraft()
    first = EntryQuery(limit=1, reverse=reverse)
    while entries := await row.entries("open", draft, False, fetch).range(first):
        draft.writes[entries[0].name] = None
    assert list(draft.writes) == names
    assert len(fetched) <= 200
