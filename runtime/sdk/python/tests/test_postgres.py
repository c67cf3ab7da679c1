"""The inbox and the outbox on a real PostgreSQL. Most tests run all drivers side by side."""

import asyncio
import os
import re
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from runpy import run_path
from subprocess import check_output
from typing import Any, assert_type
from uuid import UUID

import psycopg
import pytest
from databases import (
    ROOT,
    Body,
    Server,
    Sources,
    entering,
    execute,
    finish,
    note,
    note_and_emit,
    open_sources,
    pause,
    services_of,
    serving,
)
from fake_leases import leasing_to
from msgspec import Raw
from sqlalchemy import JSON, event, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from support import ONCE, Done, Job, operate, until

import tidings
from tidings._postgres import replies
from tidings._wire import Delivery, Outcome
from tidings.testing import StartNode, TestNode

TABLES = """
create table effects (service text, note text);
create table uniques (n int unique initially deferred);
grant all on effects, uniques to service"""

# No outcome leaves this process, so it stays between its commits and their acks.
NEVER_ACKS = """
import asyncio, sys, tidings
from databases import note_and_emit, open_sources, services_of
tidings._attempts.Attempts._send_outcomes = lambda *_: asyncio.Event().wait()
async def main():
    async with open_sources(sys.argv[1]) as sources:
        await tidings.serve(*services_of(sources, note_and_emit))
asyncio.run(main())
"""


class AskedJob(tidings.Request[int], topic="jobs", type="job.v1", key="key"):
    key: str = "a"
    action: str = ""


class Base(DeclarativeBase):
    pass


class Outbox(Base):
    __tablename__, __table_args__ = "outbox", ({"schema": "tidings"},)
    id: Mapped[str] = mapped_column(primary_key=True, default="7")
    topic: Mapped[str] = mapped_column(default="results")
    type: Mapped[str] = mapped_column(default="done.v1")
    data: Mapped[dict[str, str]] = mapped_column(JSON)


class Purchase(Base):
    __tablename__ = "effects"
    service: Mapped[str] = mapped_column(primary_key=True)
    note: Mapped[str] = mapped_column(primary_key=True)


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with serving("postgres") as server:
        binary = os.getenv("TIDINGS_BIN", "tidings")
        command = [binary, "bridge", "outbox-sql", "--service-role=service"]
        server.run("create role service login;" + check_output(command, text=True) + TABLES)
        yield server


@pytest.fixture
async def sources(server: Server, caplog: pytest.LogCaptureFixture) -> AsyncIterator[Sources]:
    # The tracebacks of all intended failures would take most of the time.
    caplog.set_level("CRITICAL", "tidings")
    server.run("delete from effects")
    async with open_sources(server.url.replace("postgres@", "service@")) as sources:
        yield sources


async def emitters(node: TestNode) -> Counter[str]:
    return Counter(done.text for done in await node.published(Done))


async def test_two_keys_that_share_an_id_get_their_own_effects_and_replies(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    name, source = next(iter(sources.items()))
    service = tidings.Service(name, database=tidings.Postgres(source))

    @service.on
    async def answer(job: AskedJob, cx: tidings.Cx) -> int:
        cx.emit(Done(text=job.key))
        return len(job.key)

    # The first outcome is discarded, so each reply comes from the inbox.
    node = await tidings_node(service, repeat_every_event=True, outbox=server.url)
    for key in ("ada", "bobby", "ada", "bobby"):
        assert await node.ask(service, AskedJob(key=key), id="invoice-1", timeout=60) == len(key)
        with pytest.raises(tidings.IdInUse):
            await node.ask(service, AskedJob(key="cy"), id="invoice-1", timeout=60)
        await node.advance(minutes=15, timeout=120)
    assert await emitters(node) == {"ada": 1, "bobby": 1}
    events = (await operate(node, "GET", "/v1/topics/results/events"))["events"]
    assert len({event["id"] for event in events}) == 2


async def test_bridged_records_that_share_an_id_and_a_key_are_each_handled_once(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    name, source = next(iter(sources.items()))
    service = tidings.Service(name, database=tidings.Postgres(source))

    @service.on
    async def note(job: Job, cx: tidings.Cx) -> None:
        cx.emit(Done(text=job.key))

    node = await tidings_node(service, outbox=server.url)
    for record in ("a", "b", "b"):
        await node.publish(Job(key="ada"), id="e1", headers={"tidings-record": record})
        await node.advance(minutes=15, timeout=120)
    assert await emitters(node) == {"ada": 2}


async def test_through_pgbouncer_a_repeat_changes_nothing_and_two_sources_may_share_an_id(
    server: Server, tidings_node: StartNode
) -> None:
    server.run("delete from effects")
    with serving("pgbouncer", server.port) as bouncer:
        async with open_sources(bouncer.url) as sources:
            services = services_of(sources, note_and_emit, propagate=["tenant"])
            node = await tidings_node(*services, repeat_every_event=True, outbox=server.url)
            for source in ("east", "west", "east"):
                headers = {"source": source, "Tenant": "acme", "other": "x", "causationid": "6"}
                published = await node.publish(Job(action=source), id="7", headers=headers)
                assert not published.is_duplicate
                await node.advance(minutes=15, timeout=120)
            assert server.effects() == {service: ["east", "west"] for service in sources}
            assert await emitters(node) == dict.fromkeys(sources, 2)
            # The first outcome is discarded, so each reply comes from the inbox.
            for service in sources:
                assert await node.ask(service, AskedJob(), timeout=60) == 1
            await node.stop_services()
    events = (await operate(node, "GET", "/v1/topics/results/events"))["events"]
    first = next(event for event in events if event["data"]["text"] == "async-pool")
    assert first["id"] == "10f41369-318a-8806-926d-30d881e3ef81"
    assert dict(first["headers"]) == {
        "causationid": "7",
        "source": "async-pool",
        "causationrounds": "d8fe0611:1",
        "Tenant": "acme",
    }


async def test_sql_derives_headers_and_id_times_as_the_node_does(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    async def emit(job: Job, cx: tidings.Cx) -> None:
        def event(name: str, key: str | None = None) -> tidings.RawEvent:
            return tidings.RawEvent("results", "raw.v1", f"{job.action} {name}", key)

        cx.emit(event("same key", "a"))
        cx.emit(event("other key", "b"), headers={"TENANT": "own", "text": 'é\0"\\'})
        cx.emit(event("own encoding", "a"), headers={"kafka-key": "00"})
        cx.emit(event("soon"), delay=0.049)
        cx.emit(event("later"), delay=0.05)
        cx.emit(tidings.RawEvent("results", "raw.v1", b"\xff" + job.action.encode()))

    services = node_and_sql(sources, emit)
    node = await tidings_node(*services, outbox=server.url)
    chained, v7 = {"causationid": "6"}, "01a2b4e4-b6f9-7581-917b-16545c0c6905"
    causes = {
        "plain": {},
        v7: {"tenant": "é\0\\u0000", "CorrelationId": "c", "other\0": "\0"},
        v7.upper(): {"kafka-key-encoding": "hex", "Kafka-Key": "not inherited"},
        v7.replace("-", ""): {"causationid": ""},
        "invalid": chained | {"causationrounds": "0000000a:2,invalid,0000000b:3"},
        "long": chained | {"causationrounds": ",".join(f"{n:08x}:7" for n in range(40))},
    }
    for id, headers in causes.items():
        await node.publish(Job(action=id), id=id, headers=headers)
    await node.advance(seconds=1, timeout=120)
    events = (await operate(node, "GET", "/v1/topics/results/events?from=0&limit=100"))["events"]
    assert len({event["id"] for event in events}) == len(services) * len(causes) * 6

    # The node's hash function differs, so the hashed parts of IDs and steps are left out.
    emitted: dict[str, dict[str, object]] = {"node": {}, "psql": {}}
    own_steps = {}
    for it in events:
        headers, uuid = dict(it["headers"]), UUID(it["id"])
        source = headers.pop("source")
        if rounds := headers.get("causationrounds"):
            own_steps[source], headers["causationrounds"] = rounds.split(":", 1)
        time = uuid.hex[:12] if uuid.version == 7 else None
        name = it.get("data") or it["data_base64"]
        emitted[source][name] = (it.get("key"), headers, uuid.version, time)
    assert emitted["psql"] == emitted["node"]

    node_step, sql_step = own_steps["node"], own_steps["psql"]
    await node.publish(Job(), headers=chained | {"causationrounds": f"{node_step}:2,{sql_step}:2"})
    await node.advance(seconds=1, timeout=120)
    page = await operate(node, "GET", f"/v1/topics/results/events?from={len(events)}")
    assert {dict(it["headers"]).get("causationrounds") for it in page["events"]} == {
        f"{node_step}:3,{sql_step}:2",
        f"{sql_step}:3,{node_step}:2",
        None,
    }
    await node.stop_services()


async def test_sql_rejects_the_emitted_events_that_the_node_rejects(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    # With the derived headers, these fill the 16 KiB exactly.
    padding = 'é\0"'.ljust(16 * 1024 - 3 * 4 - len("causationid1sourcenodep") - 1)
    cases: dict[str, dict[str, Any]] = {
        "1": {"headers": {"p": padding}},
        "2": {"headers": {"p": padding + " "}},
        "3": {"headers": {"Source": "forged"}},
        "4": {"delay": 1e12},
    }

    async def emit(job: Job, cx: tidings.Cx) -> None:
        if cx.service == "psql":
            await note(cx, job.action)
        cx.emit(Done(text=job.action))
        cx.emit(Done(text=job.action), **cases[job.action])

    services = node_and_sql(sources, emit)
    node = await tidings_node(*services, outbox=server.url)
    for id in cases:
        await node.publish(Job(action=id), id=id)
    await node.wait_until_settled()
    assert [len(await node.dead_letters(service)) for service in services] == [3, 3]
    assert (await emitters(node), server.effects()) == ({"1": 4}, {"psql": ["1"]})
    await node.stop_services()


def node_and_sql(sources: Sources, handler: Body) -> list[tidings.Service]:
    """Two services with the same handler: `node` emits with its ack, and `psql` through SQL."""
    direct = tidings.Service("node", retry=ONCE, propagate=["Tenant"])
    direct.on(handler)
    return [direct, *services_of({"psql": sources["async-pool"]}, handler, propagate=["Tenant"])]


async def test_a_repeat_replays_a_deferral_and_the_replies_to_tickets(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    class Forwarded(tidings.Event, topic="forwards", type="forwarded.v1", key=None):
        ticket: tidings.Ticket[int]

    service = tidings.Service("later", database=tidings.Postgres(sources["asyncpg-session"]))

    @service.on
    async def defer(job: AskedJob, cx: tidings.Cx) -> tidings.Ticket[int]:
        ticket = cx.ticket(job, within=600)
        cx.emit(Forwarded(ticket=ticket))
        return ticket

    @service.on
    async def answer(forwarded: Forwarded, cx: tidings.Cx) -> None:
        cx.reply_to(forwarded.ticket, 7)

    # The first outcome of each event is discarded, so both acks come from the inbox.
    node = await tidings_node(service, repeat_every_event=True, outbox=server.url)
    assert await node.ask(service, AskedJob(), timeout=60) == 7
    await node.stop_services()


def test_a_reply_that_looks_like_a_deferral_stays_a_reply() -> None:
    request = Delivery(
        token="t",
        topic="jobs",
        offset=0,
        id="7",
        type="job.v1",
        time="",
        attempt=1,
        fence=1,
        run=0,
        wants_reply=True,
    )
    for reply in (b"null", b'{"$tidings":{"reply_later":{"within_ms":1}}}'):
        ack = Outcome("t", "ack", reply=Raw(reply))
        assert replies.replay(replies.to_column(ack), request) == ack


async def test_the_outbox_keeps_the_bytes_of_a_payload_and_of_its_key(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    async def copy(job: Job, cx: tidings.Cx) -> None:
        for key in (cx.key, "other"):
            cx.emit(tidings.RawEvent("copies", "copy.v1", b"\x00\xff", key))

    node = await tidings_node(services_of(sources, copy)[0], outbox=server.url)
    await node.publish(Job(key="002a"), headers={"kafka-key-encoding": "hex"})
    await node.wait_until_settled()
    events = (await operate(node, "GET", "/v1/topics/copies/events"))["events"]
    assert [event["data_base64"] for event in events] == ["AP8="] * 2
    assert [dict(event["headers"]).get("kafka-key-encoding") for event in events] == ["hex", None]


@pytest.mark.slow
async def test_a_kill_between_commit_and_ack_doubles_nothing_and_loses_no_emitted_event(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    node = await tidings_node(outbox=server.url)
    await node.publish(Job(action="once"))
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", NEVER_ACKS, server.url, cwd=Path(__file__).parent
    )
    try:
        await until(lambda: server.effects().keys() == sources.keys(), pause=0.1)
    finally:
        process.kill()
        await process.wait()
    await node.start_services(*services_of(sources, note_and_emit))
    # It has the same key, so it comes after the repeat.
    await node.publish(Job(action="then"))
    await until(lambda: all("then" in notes for notes in server.effects().values()), pause=0.1)
    assert server.effects() == {service: ["once", "then"] for service in sources}
    assert await emitters(node) == dict.fromkeys(sources, 2)


@pytest.mark.slow
async def test_a_handler_waits_for_the_late_commit_or_the_rollback_of_an_earlier_attempt(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    node = await tidings_node(*services_of(sources, note_and_emit, timeout=120), outbox=server.url)
    claim = "insert into tidings.inbox select unnest(%s::text[]), 'jobs', '', %s"
    with psycopg.connect(server.url) as earlier:
        for end in ("commit", "rollback"):
            earlier.execute(claim, [list(sources), end])
            await node.publish(Job(action=end), id=end)
            await until(
                lambda: len(server.run("select 1 from pg_locks where not granted")) == len(sources)
            )
            earlier.execute(end)
            await node.wait_until_settled()
    assert server.effects() == {service: ["rollback"] for service in sources}


async def test_only_a_transaction_that_the_handler_has_left_intact_is_acknowledged(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    conflicts, loans = Counter[str](), {}

    async def body(job: Job, cx: tidings.Cx) -> None:
        db = loans[cx.service] = cx.db
        await note_and_emit(job, cx)
        match job.action:
            case "caught":
                with suppress(Exception):
                    await execute(db, "select 1 / 0")
            case "savepoint":
                with suppress(Exception):
                    async with entering(
                        db.transaction() if "pool" in cx.service else db.begin_nested()
                    ):
                        await note(cx, "undone")
                        await execute(db, "select 1 / 0")
            case "commit":
                await finish(db.commit())
            case "rollback":
                await finish(db.rollback())
            case "sql commit" | "sql rollback":
                with suppress(Exception):
                    await execute(db, job.action.removeprefix("sql"))
                await note(cx, "outside")
                await execute(db, "commit")
            case "close":
                if "session" in cx.service:
                    db.add(Purchase(service=cx.service, note="unflushed"))
                await finish(db.close())
            case "deferred":
                await execute(db, "insert into uniques values (1), (1)")
            case "conflict" if conflicts[cx.service] < 2:
                conflicts[cx.service] += 1
                await execute(db, "do $$ begin raise serialization_failure; end $$")
            case "refused":
                cx.emit(Done(), id="no spaces")
            case "skip":
                raise tidings.Skip

    errors = {
        "caught": "handler caught an SQL error",
        "commit": "must not commit",
        "rollback": "has ended",
        "sql commit": "has ended",
        "sql rollback": "has ended",
        "close": "a handler must not",
        "deferred": "uniques_n_key",
        "refused": "visible ASCII",
    }
    node = await tidings_node(*services_of(sources, body), outbox=server.url)
    # A success in the middle keeps the circuit breaker closed.
    actions = [*list(errors)[:4], "savepoint", *list(errors)[4:], "skip", "conflict"]
    await node.publish_all(Job(action=action) for action in actions)
    await node.advance(timeout=120)
    emitted = await emitters(node)
    for service in sources:
        kept = ["commit"] * ("session" in service) + ["conflict", "savepoint"]
        assert (server.effects()[service], emitted[service]) == (kept, len(kept)), service
        dead = {it.event.json()["action"]: it.error for it in await node.dead_letters(service)}
        assert dead.keys() == errors.keys() - kept, service
        assert all(errors[action] in error for action, error in dead.items()), dead
        with pytest.raises(Exception, match=r"has ended|is closed"):
            await execute(loans[service], "select 1")
    assert server.n_open_transactions() == 0


@pytest.mark.filterwarnings("ignore:transaction already deassociated")
@pytest.mark.parametrize("interruption", ["timeout", pytest.param("stop", marks=pytest.mark.slow)])
async def test_an_interrupted_handler_holds_no_lock_and_cannot_write(
    interruption: str, server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    started, ended, may_go_on = set[str](), set[str](), False

    async def stubborn(job: Job, cx: tidings.Cx) -> None:
        with suppress(Exception, asyncio.CancelledError):
            await note(cx, "early")
        started.add(cx.service)
        while not may_go_on:
            with suppress(asyncio.CancelledError):
                await pause(cx)
        for step in (cx.db.rollback, lambda: note(cx, "late"), cx.db.commit):
            with suppress(Exception):
                await finish(step())
        ended.add(cx.service)

    services = services_of(sources, stubborn, timeout=1 if interruption == "timeout" else 600)
    node = await tidings_node(*services, outbox=server.url)
    await node.publish(Job(action="interrupted"))
    try:
        await until(lambda: started == sources.keys())
        if interruption == "stop":
            await node.stop_services()
        await until(lambda: server.n_open_transactions() == 0, pause=0.1)
    finally:
        may_go_on = True
    await until(lambda: ended == sources.keys())
    if interruption == "timeout":
        await node.wait_until_settled()
        for service in sources:
            assert "timeout of 1 s" in (await node.dead_letters(service))[0].error
        await node.stop_services()
    await node.start_services(*services_of(sources, note_and_emit))
    await node.publish(Job(action="next"))
    await node.wait_until_settled()
    notes = ["interrupted"] * (interruption == "stop") + ["next"]
    assert server.effects() == dict.fromkeys(sources, notes)


async def test_a_statement_behind_a_migration_ends_soon_after_its_handler(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    """PostgreSQL does not notice the cut connection, so each attempt would cost it a backend."""

    async def patient(job: Job, cx: tidings.Cx) -> None:
        await note(cx, "behind the lock")

    server.run("alter role service set statement_timeout = '10min'")
    server.run("select pg_terminate_backend(pid) from pg_stat_activity where usename = 'service'")
    try:
        node = await tidings_node(*services_of(sources, patient, timeout=0.5), outbox=server.url)
        with server.locking("effects"):
            await node.publish(Job())
            await node.advance(minutes=1)
            for service in sources:
                assert "timeout of 0.5 s" in (await node.dead_letters(service))[0].error
            await until(lambda: server.n_waiting() == 0, pause=0.1)
    finally:
        server.run("alter role service reset statement_timeout")


async def test_outages_make_no_dead_letters_and_name_their_causes(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    started, has_crashed = set[str](), False

    async def body(job: Job, cx: tidings.Cx) -> int:
        started.add(cx.service)
        while not has_crashed:
            await pause(cx)
        try:
            return await note_and_emit(job, cx)
        except Exception:
            raise tidings.Fatal("this handler blames the event for everything") from None

    async def wait_for_cause(cause: str, services: list[str]) -> None:
        async with asyncio.timeout(120):
            for service in services:
                path = f"/v1/services/{service}"
                while cause not in str((await operate(node, "GET", path)).get("unavailable")):
                    await asyncio.sleep(0.2)

    server.run("delete from tidings.relay")
    node = await tidings_node(*services_of(sources, body, timeout=120))
    await node.publish(Job(action="first"))
    await until(lambda: started == sources.keys())
    server.crash()
    has_crashed = True
    try:
        # The pools of psycopg wait for the server instead of failing.
        await wait_for_cause("cannot connect", [it for it in sources if "pool" not in it])
    finally:
        server.start()
    for cause, change in [
        ("[outbox.NAME]", "alter table tidings.inbox rename to missing"),
        ("tidings bridge outbox-sql", "alter table tidings.missing rename to inbox"),
    ]:
        await node.advance(seconds=5, timeout=120)
        await wait_for_cause(cause, list(sources))
        # The change waits for the handlers' transactions, which need this event loop.
        await asyncio.to_thread(server.run, change)
    server.run("insert into tidings.relay (name) values ('tidings-serve-test')")
    await node.advance(minutes=1)
    assert server.effects() == {service: ["first"] for service in sources}

    # The stale connections of the pools cost no further delivery.
    server.run(
        """select pg_terminate_backend(pid) from pg_stat_activity
        where backend_type = 'client backend' and pid <> pg_backend_pid()"""
    )
    replies = (node.ask(service, AskedJob(key=service), timeout=60) for service in sources)
    assert set(await asyncio.gather(*replies)) == {1}


@pytest.mark.slow
async def test_batches_reactions_and_ticks_get_sessions_that_are_flushed(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    database = tidings.Postgres(sources["asyncpg-session"])
    service = tidings.Service("sink", database=database, retry=ONCE, batch=tidings.Batching(5, 1))
    sizes, is_fixed = [], False

    @service.on
    async def store(batch: tidings.Batch[Job, AsyncSession]) -> None:
        sizes.append(len(batch))
        for item in batch:
            assert_type(batch.db, AsyncSession).add(
                Purchase(service="batch", note=item.event.action)
            )
            await batch.db.commit()
            if item.event.action == "skip":
                item.fail(tidings.Skip())
            elif item.event.action == "bad" and not is_fixed:
                item.fail(tidings.Fatal())

    @service.on_dead_letter
    async def react(job: Job, _: tidings.FinalError, cx: tidings.DbCx[AsyncSession]) -> None:
        assert_type(cx.db, AsyncSession).add(Purchase(service="reaction", note=job.action))

    @service.cron("0 2 1 1 *")
    async def yearly(_: tidings.Tick, cx: tidings.DbCx[AsyncSession]) -> None:
        cx.emit(Done(text="kept"), delay=3600)
        cx.emit(tidings.RawEvent("results", "binary.v1", b"\xff"))

    @service.on_any("results")
    async def other(_: tidings.AnyEvent, cx: tidings.DbCx[AsyncSession]) -> None:
        cx.db.add(Purchase(service="any", note=cx.event_type))
        if cx.event_type == "binary.v1":
            await cx.db.rollback()

    node = await tidings_node(service, repeat_every_event=True, outbox=server.url)
    await node.publish_all(Job(action=action) for action in ["1", "skip", "2", "bad", "3"])
    await node.wait_until_settled()
    await operate(node, "POST", "/v1/schedules/sink.yearly/run", {})
    await node.advance(minutes=30)
    assert sizes[:2] == [5, 2]
    assert server.effects() == {"batch": ["1", "2", "3"], "reaction": ["bad"]}
    assert b"\xff" in [dead.event.payload for dead in await node.dead_letters(service)]
    is_fixed = True
    await operate(node, "POST", "/v1/services/sink/dead/redrive", {"all": True})
    await node.advance(minutes=31)
    assert server.effects()["batch"] == ["1", "2", "3", "bad"]
    assert "done.v1" in server.effects()["any"]


async def test_within_publishes_at_the_commit_and_needs_a_transaction_but_no_node(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    node = await tidings_node(outbox=server.url)
    async with tidings.AsyncClient(server="http://127.0.0.1:1") as cut_off:
        with tidings.Client() as blocking:
            for service, source in sources.items():
                client: Any = blocking if "blocking" in service else cut_off
                connect: Any = getattr(source, "connection", getattr(source, "connect", source))
                async with entering(connect()) as db:
                    if service == "async-pool":
                        with pytest.raises(tidings.TransactionError, match="needs a transaction"):
                            await client.publish(Done(), within=db)
                        await db.set_autocommit(False)
                    for end in (db.rollback, db.commit):
                        await finish(client.publish(Done(text=f"{service}\0%s:x"), within=db))
                        await finish(end())
                    with pytest.raises(ValueError, match="exceed 1048576 bytes"):
                        await finish(client.publish(Done(text="x" * 2**20), within=db))
                for wrong in (source, None):
                    with pytest.raises(
                        tidings.TransactionError, match="Django session or connection"
                    ):
                        await finish(client.publish(Done(), within=wrong))
    assert await node.published(Done) == [Done(text=f"{service}\0%s:x") for service in sources]
    with pytest.raises(tidings.Refused, match="text"):
        await node.publish(tidings.RawEvent("results", "done.v1", {"text": 1}))


async def test_within_schedules_at_the_commit(
    server: Server, sources: Sources, tidings_node: StartNode
) -> None:
    node = await tidings_node(outbox=server.url)
    async with sources["asyncpg-session"]() as session:
        for end in (session.rollback, session.commit):
            await node.schedule(Done(text="async"), 600, within=session)
            await end()
    with tidings.Client() as client, sources["blocking-session"].begin() as session:
        client.schedule(Done(text="blocking"), 600, within=session)
    assert await node.published(Done) == []
    await node.advance(minutes=11)
    assert await emitters(node) == {"async": 1, "blocking": 1}


async def test_a_steps_timeout_extends_the_handlers(server: Server, sources: Sources) -> None:
    calls = []

    async def call(key: str) -> None:
        calls.append(key)
        await asyncio.sleep(2)

    async def body(job: Job, cx: tidings.Cx) -> None:
        await cx.step("slow", call, timeout=30)
        await note(cx, "after")

    service = services_of(sources, body, timeout=0.5)[0]
    async with leasing_to(service) as leases:
        # PostgreSQL has ended the first attempt's transaction.
        kinds = [(await leases.handle(Job(), attempt=n))["outcome"] for n in (1, 2)]
    assert (kinds, len(calls)) == (["unavailable", "ack"], 1)


async def test_a_step_cannot_use_the_transaction_and_its_retry_rolls_back(
    server: Server, sources: Sources
) -> None:
    async def body(job: Job, cx: tidings.Cx) -> None:
        db, sql = cx.db, "insert into effects values ('any', 'inside')"

        def call(key: str) -> Any:
            if job.action == "add" and hasattr(db, "add"):
                return db.add(Purchase(service="any", note="inside"))
            if job.action != "retry":
                return db.execute(sql if hasattr(db, "pgconn") else text(sql))
            if cx.attempt == 1:
                raise ConnectionError

        await note(cx, job.action)
        step: Any = cx.step("invoice", call)
        await finish(step and asyncio.gather(step))

    for service in services_of(sources, body):
        async with leasing_to(service) as leases:
            for action in ("execute", "add"):
                outcome = await leases.handle(Job(action=action), id=service.name)
                assert outcome["outcome"] == "unstorable"
                assert "'invoice' uses the inbox transaction" in outcome["error"]
            for attempt, kind in enumerate(["retry", "ack"], 1):
                outcome = await leases.handle(Job(action="retry"), id=service.name, attempt=attempt)
                assert outcome["outcome"] == kind
    assert server.effects() == {"worker": ["retry"] * len(sources)}


async def test_sqlalchemy_2_1_10_flushes_by_class_name_and_events_keep_the_order_of_commits(
    server: Server, sources: Sources
) -> None:
    assert version("sqlalchemy") == "2.1.10"
    server.run("delete from tidings.outbox")
    tables = []
    with sources["blocking-session"].begin() as session:

        @event.listens_for(session.connection(), "after_cursor_execute")
        def overtake(_connection: object, _cursor: object, sql: str, *_: object) -> None:
            tables.append(sql.split()[2])
            if len(tables) == 1:
                server.run(
                    """insert into tidings.outbox (topic, type, data)
                    values ('results', 'done.v1', '{"text": "first"}')"""
                )

        session.add_all([Purchase(service="", note=""), Outbox(data={"text": "second"})])
    assert tables == ["tidings.outbox", "effects"]
    in_order = server.run("delete from tidings.outbox returning seq, data->>'text'")
    assert [text for _, text in sorted(in_order)] == ["first", "second"]


async def test_psycopg_3_3_11_and_asyncpg_0_32_0_report_a_commit_that_has_rolled_back(
    server: Server, sources: Sources
) -> None:
    assert (version("psycopg"), version("asyncpg")) == ("3.3.11", "0.32.0")
    engine = sources["asyncpg-session"].kw["bind"]
    async with sources["async-pool"].connection() as own, engine.connect() as it:
        for db in ((await it.get_raw_connection()).driver_connection, own):
            async with db.transaction() as transaction:
                await db.execute("insert into effects values ('', '')")
                with pytest.raises(Exception, match="division by zero"):
                    await db.execute("select 1 / 0")
    assert transaction.status.name == "COMMITTED"
    assert server.effects() == {}


async def test_a_service_that_cannot_commit_once_is_refused(sources: Sources) -> None:
    database = tidings.Postgres(sources["blocking-session"])
    with pytest.raises(tidings.PlanError, match="cannot commit together"):
        tidings.Service("a", database=database, state=int)
    with pytest.raises(tidings.PlanError, match="cannot broadcast"):
        tidings.Service("a", database=database, broadcast=True)
    with pytest.raises(tidings.PlanError, match="write `def note_and_emit`"):
        tidings.Service("a", database=database).on(note_and_emit)
    with pytest.raises(tidings.PlanError, match="takes a psycopg pool"):
        tidings.Postgres("postgres://localhost")  # type: ignore[arg-type]


async def test_the_code_of_the_page_works(
    server: Server, tidings_node: StartNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = (ROOT / "docs/recipes/inbox.md").read_text()
    for name, code in re.findall(r"```python\n# (.*?)\n(.*?)```", page, re.DOTALL):
        (tmp_path / name).write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("DATABASE_URL", server.url.replace("://", "+psycopg://"))
    server.run("create table products (id int primary key, stock int)")
    tests = run_path(str(tmp_path / "test_catalog.py"))
    await tests["test_an_order_takes_its_units_once"](tidings_node)
    await sys.modules["catalog"].engine.dispose()
