"""The tests that run inside Django, which `test_django_app.py` starts for each driver."""

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from unittest.mock import patch

from asgiref.sync import async_to_sync, sync_to_async
from django.core.management import call_command
from django.db import DatabaseError, connection, connections, transaction
from django.test import TestCase, TransactionTestCase, override_settings
from support import ONCE, Add, Done, Job

import tidings
from tidings.django import Database, async_client, client, publish_on_commit
from tidings.django.testing import LiveNode, capture_events, live_node

from .handlers import Booked, Ordered
from .models import Account, Note

# The tracebacks of all intended failures would hide those of the tests.
logging.getLogger("tidings").addHandler(logging.NullHandler())

publish_async: Any = async_to_sync(async_client.publish)


def sql(statement: str, using: str = "default") -> list[tuple[Any, ...]]:
    with connections[using].cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall() if cursor.description else []


def notes(using: str = "default") -> list[str]:
    return sorted(Note.objects.using(using).values_list("text", flat=True))


def texts(events: list[Done]) -> list[str]:
    return [event.text for event in events]


def errors_of(node: LiveNode) -> dict[str, str]:
    return {dead.event.json()["action"]: dead.error for dead in node.dead_letters("notes")}


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def service_of(*handlers: Any, using: str = "default", **options: Any) -> tidings.Service:
    """With one attempt, each failure shows as a dead letter."""
    service = tidings.Service("notes", database=Database(using), retry=ONCE, **options)
    for handler in handlers:
        service.on(handler)
    return service


def publish_in_all_ways() -> list[str]:
    """Returns the texts of the events that count."""
    with transaction.atomic():
        client.publish(Done(text="100% $1"), within=connection)
        publish_on_commit(Done(text="on commit"))
        with suppress(ValueError), transaction.atomic():
            client.publish(Done(text="savepoint"), within=connection)
            publish_on_commit(Done(text="savepoint"))
            raise ValueError
        publish_async(Done(text="async"), within=connection)
    with transaction.atomic():
        client.publish(Done(text="rollback"), within=connections["default"])
        publish_async(Done(text="rollback"), within=connection)
        publish_on_commit(Done(text="rollback"))
        transaction.set_rollback(True)
    publish_on_commit(Done(text="at once"))
    return ["100% $1", "async", "at once", "on commit"]


class Outbox(TransactionTestCase):
    databases = "__all__"

    def test_only_committed_events_are_published(self) -> None:
        with live_node(idle_service()) as node:
            expected = publish_in_all_ways()
            with patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True):
                self.client.get("/plain/7")
            self.assertEqual(sorted(texts(node.published(Done))), expected)
            self.assertEqual([it.order for it in node.published(Ordered)], ["7"])

            with self.assertRaisesRegex(tidings.TransactionError, "outside `transaction.atomic"):
                client.publish(Done(), within=connection)
            with self.assertRaisesRegex(tidings.TransactionError, "outside `transaction.atomic"):
                publish_async(Done(), within=connection)
            with self.assertRaisesRegex(tidings.TransactionError, "takes django.db.connection"):
                client.publish(Done(), within=transaction.atomic())
            sqlite = self.assertRaisesRegex(tidings.TransactionError, "'lite' is SQLite")
            with sqlite, transaction.atomic("lite"):
                client.publish(Done(), within=connections["lite"])

            call_command("migrate", "tidings", "zero", database="other", verbosity=0)
            with transaction.atomic("other"):
                with self.assertRaisesRegex(tidings.TransactionError, "manage.py migrate"):
                    client.publish(Done(), within=connections["other"])
                self.assertTrue(transaction.get_rollback("other"))

        class NoTidings:
            def allow_migrate(self, db: str, app_label: str, **_: object) -> bool:
                return app_label != "tidings"

        with override_settings(DATABASE_ROUTERS=[NoTidings()]):
            call_command("migrate", "tidings", database="other", verbosity=0)
            self.assertEqual(sql("select to_regclass('tidings.inbox')", "other"), [(None,)])
            call_command("migrate", "tidings", "zero", database="other", verbosity=0)
        call_command("migrate", "tidings", database="other", verbosity=0)

    def test_a_flush_empties_the_tables_and_the_models_need_no_migration(self) -> None:
        sql("insert into tidings.inbox values ('a', 'b', 'c', 'd')")
        sql("insert into tidings.outbox (topic, type, data) values ('a', 'b', '1')")
        call_command("flush", interactive=False)
        self.assertEqual(
            sql("select id from tidings.inbox union select id from tidings.outbox"), []
        )
        call_command("makemigrations", "tidings", check=True, verbosity=0)


def idle_service() -> tidings.Service:
    service = tidings.Service("idle")
    service.on_any("nothing")(lambda _: None)
    return service


class Inbox(TransactionTestCase):
    databases = "__all__"

    def test_a_repeat_changes_nothing_and_gets_the_reply_also_in_another_database(self) -> None:
        hooks = []

        def blocking(job: Job, cx: tidings.Cx) -> None:
            Note.objects.using("other").create(text="def")
            cx.blocking_client.publish(Done(text="within"), within=cx.db)
            transaction.on_commit(lambda: hooks.append(notes("other")), "other")
            transaction.on_commit(lambda: 1 / 0, "other")
            cx.emit(Done(text="def"))

        async def asynchronous(add: Add, cx: tidings.Cx) -> int:
            note = await Note.objects.using("other").acreate(text=f"async {add.by}")
            await async_client.publish(Done(text=f"async {add.by}"), within=cx.db)
            if add.by < 0:
                raise ValueError
            return int(note.pk)

        service = service_of(blocking, asynchronous, using="other")
        with live_node(service, using="other", repeat_every_event=True) as node:
            client.publish(Job())
            reply = client.ask(service, Add())
            with self.assertRaises(tidings.DeadLettered):
                client.ask(service, Add(by=-1))
            self.assertEqual(texts(node.published(Done)), ["within", "def", "async 1"])
            self.assertEqual(len(node.dead_letters(service)), 1)
        self.assertEqual(notes("other"), ["async 1", "def"])
        self.assertEqual(Note.objects.using("other").get(pk=reply).text, "async 1")
        self.assertEqual(hooks, [["def"]])

    def test_only_a_transaction_that_the_handler_has_left_intact_is_acknowledged(self) -> None:
        failures = {"conflict": 2, "lost": 1}
        hooks = []

        def handler(job: Job, cx: tidings.Cx) -> None:
            Note.objects.create(text=job.action)
            cx.emit(Done(text=job.action))
            transaction.on_commit(lambda: hooks.append(job.action))
            match job.action:
                case "caught":
                    with suppress(DatabaseError):
                        Note.objects.create(text=None)
                case "caught sql":
                    with suppress(DatabaseError):
                        sql("select 1 / 0")
                case "savepoint":
                    with suppress(DatabaseError), transaction.atomic():
                        transaction.on_commit(lambda: hooks.append("undone"))
                        Note.objects.create(text="undone")
                        Note.objects.create(text=None)
                case "commit":
                    transaction.commit()
                case "sql commit" | "sql rollback":
                    with suppress(DatabaseError):
                        sql(job.action.removeprefix("sql"))
                    Note.objects.create(text="outside")
                    sql("commit")
                case "close":
                    connection.close()
                case "own loop":
                    asyncio.run(Note.objects.acreate(text="outside"))
                case "async_to_sync":
                    assert async_to_sync(Note.objects.filter(text=job.action).aexists)()
                case "deferred":
                    sql("create temp table once (n int unique initially deferred) on commit drop")
                    sql("insert into once values (1), (1)")
                case "conflict" if failures["conflict"]:
                    failures["conflict"] -= 1
                    sql("do $$ begin raise serialization_failure; end $$")
                case "lost" if failures["lost"]:
                    failures["lost"] -= 1
                    with suppress(DatabaseError):
                        sql("select pg_terminate_backend(pg_backend_pid())")
                    raise tidings.Fatal("this handler blames the event for everything")
                case "step":
                    cx.step("invoice", lambda _: Note.objects.create(text="in a step").pk)
                case "skip":
                    raise tidings.Skip

        errors = {
            "caught": "handler caught an SQL error",
            "caught sql": "handler caught an SQL error",
            "commit": "forbidden",
            "sql commit": "has ended",
            "sql rollback": "has ended",
            "close": "must not close",
            "own loop": "async_to_sync",
            "deferred": "once_n_key",
            "step": "'invoice' uses the inbox transaction",
        }
        kept = ["async_to_sync", "conflict", "lost", "savepoint"]
        bad = list(errors)
        # The successes in the middle keep the circuit breaker closed.
        actions = [*bad[:4], *kept[:2], *bad[4:8], *kept[2:], *bad[8:], "skip"]
        with live_node(service_of(handler)) as node:
            client.publish_all(Job(action=action) for action in actions)
            node.advance(minutes=1)
            dead = errors_of(node)
            self.assertEqual(dead.keys(), errors.keys())
            self.assertTrue(all(errors[action] in it for action, it in dead.items()), dead)
            self.assertEqual([notes(), texts(node.published(Done)), hooks], [kept] * 3)

    def test_after_its_timeout_a_handler_holds_no_lock_and_cannot_write(self) -> None:
        may_go_on, late = threading.Event(), list[str]()

        def write_late() -> None:
            try:
                Note.objects.create(text="late")
            except Exception as error:
                late.append(str(error))

        def handler(job: Job) -> None:
            Note.objects.create(text=job.action)
            if job.action == "slow hook":
                transaction.on_commit(may_go_on.wait)
            elif job.action == "stubborn":
                late.append("started")
                may_go_on.wait()
                write_late()
                write_late()

        tasks = []

        async def leaves_a_task(add: Add) -> int:
            async def go_on() -> None:
                await asyncio.to_thread(may_go_on.wait)
                with suppress(tidings.TransactionError):
                    await Note.objects.acreate(text="late")
                late.append("task")

            tasks.append(asyncio.create_task(go_on()))
            return 1

        locks = "select 1 from pg_locks where relation = 'django_project_note'::regclass"
        with live_node(service_of(handler, leaves_a_task, timeout=1)) as node:
            self.addCleanup(may_go_on.set)
            client.ask("notes", Add())
            client.publish(Job(action="stubborn"))
            until(lambda: late and not sql(locks))
            may_go_on.set()
            until(lambda: len(late) == 4)
            self.assertIn("timeout of 1 s", errors_of(node)["stubborn"])

            may_go_on.clear()
            with self.assertLogs("tidings") as logs:
                client.publish(Job(action="slow hook"))
                node.wait_until_settled()
            may_go_on.set()
            self.assertIn("hooks are still running", logs.output[0])
            client.publish(Job(action="next"))
            self.assertEqual(list(errors_of(node)), ["stubborn"])
        self.assertEqual(notes(), ["next", "slow hook"])

    def test_stale_connections_and_a_closed_database_use_no_attempts(self) -> None:
        def handler(add: Add, cx: tidings.Cx) -> int:
            Note.objects.using("other").create(text=add.key)
            return cx.attempt

        name = connections["other"].settings_dict["NAME"]
        backends = f"pg_stat_activity where datname = '{name}'"
        terminate = f"select pg_terminate_backend(pid, 9000) from {backends}"
        has_pool = bool(connections["other"].pool)
        lasting = patch.dict(connections.settings["other"], CONN_MAX_AGE=0 if has_pool else 600)
        with live_node(service_of(handler, using="other")) as node, lasting:
            self.assertEqual(client.ask("notes", Add(key="first")), 1)
            connections["other"].close()
            self.assertTrue(sql(terminate))
            self.assertEqual(client.ask("notes", Add(key="stale")), 1)

            sql(f"alter database {name} allow_connections false")
            try:
                sql(terminate)
                with self.assertLogs("tidings") as logs:
                    client.publish(Add(key="closed"))
                    until(lambda: has_pool or "cannot connect" in str(logs.output))
                    logging.getLogger("tidings").warning("a pool waits instead of failing")
            finally:
                sql(f"alter database {name} allow_connections true")
            node.advance(minutes=1)
            self.assertEqual(node.dead_letters("notes"), [])
        connections["other"].close_pool()
        self.assertEqual(notes("other"), ["closed", "first", "stale"])
        connections["other"].close()
        connections["other"].close_pool()
        sql(terminate)


class Captured(TestCase):
    def test_it_sees_what_a_node_would_get(self) -> None:
        with capture_events() as events:
            expected = publish_in_all_ways()
            with self.assertRaisesRegex(tidings.TransactionError, "needs a transaction"):
                client.publish(Done(), within=connection)
            duplicates = [client.publish(Job(), id="7").is_duplicate for _ in range(2)]
            with self.assertRaises(tidings.IdInUse):
                client.publish_all([Job(), Job(key="b")], ids=["8", "7"])
            self.assertFalse(client.publish(Job(), id="8").is_duplicate)
            for is_rolled_back in (True, False):
                with transaction.atomic():
                    client.schedule(Done(text="later"), 60, within=connection)
                    transaction.set_rollback(is_rolled_back)
            self.assertEqual(client.cancel(client.schedule(Done(), 60).id).count, 1)
        self.assertEqual(sorted(texts(events.published(Done))), expected)
        self.assertEqual((duplicates, texts(events.scheduled(Done))), ([False, True], ["later"]))
        with self.assertRaisesRegex(tidings.ServiceError, "TransactionTestCase"), live_node():
            pass

    def test_it_delivers_a_chain_of_events_once_in_the_transaction_of_the_test(self) -> None:
        with capture_events() as events:
            self.client.get("/savepoint/7/ada/5")
            self.client.get("/rollback/8/ada/5")
            events.deliver()
            events.deliver()
            self.assertEqual(events.published(Booked), [Booked(order="7", account="ada")])
            with self.assertRaisesRegex(ValueError, "fails after its writes"):
                client.publish(Ordered(order="9", account="ada", cents=20))
                events.deliver()
        self.assertEqual(Account.objects.get().cents, 5)
        self.assertEqual(Note.objects.get(kind="receipt").text, "7")

    def test_a_step_cannot_use_the_transaction(self) -> None:
        def blocking(job: Job, cx: tidings.Cx) -> None:
            cx.step("notify", lambda _: publish_on_commit(Done()))

        async def asynchronous(add: Add, cx: tidings.Cx) -> None:
            await cx.step("invoice", lambda _: Note.objects.acreate(text="in a step"))

        for event in (Job(), Add()):
            rejected = self.assertRaisesRegex(tidings.Fatal, "uses the inbox transaction")
            with capture_events() as events, rejected:
                events.handle(service_of(blocking, asynchronous), event)
        self.assertEqual(notes(), [])

    def test_a_failed_step_is_retried_and_a_cancelled_event_compensates(self) -> None:
        service, refunds = service_of(), list[str]()

        @service.on(cancellable=True)
        def order(job: Job, cx: tidings.Cx) -> None:
            try:
                cx.step("ship", str, attempts=3)
            except Exception:
                cx.step("refund", refunds.append)
                raise

        with capture_events() as events:
            events.fail_step("ship", times=2)
            published = client.publish(Job())
            for _ in range(2):
                self.assertRaises(ConnectionError, events.deliver, service)
            self.assertEqual(refunds, [])
            self.assertEqual(client.cancel_event(service, published).outcome, "cancelling")
            events.deliver(service)
        self.assertEqual((len(refunds), events.step_calls("ship")), (1, 2))

    def test_a_workflow_starts_with_its_transaction_and_uses_the_orm_in_steps(self) -> None:
        service = tidings.Service("flows")

        @service.workflow(receives=[Job])
        def flow(add: Add, wf: tidings.BlockingWorkflow) -> int:
            wf.step("first", lambda _: Note.objects.create(text="first").pk)
            job = wf.receive("job", Job)
            wf.step("second", lambda _: Note.objects.create(text=job.action).pk)
            return add.by

        with self.assertRaisesRegex(tidings.PlanError, "has a database.* another service"):
            service_of().workflow(flow)
        with capture_events(crash_after_each_step=True) as events:
            with transaction.atomic():
                run = client.start_workflow(service, Add(by=3), within=connection)
            run.signal(Job(action="second"))
            events.deliver(service)
            self.assertEqual(client.ask(service, Add(), id=run.id), 3)
        self.assertEqual(notes(), ["first", "second"])

    def test_a_captured_workflow_buffers_and_answers_signals(self) -> None:
        service = tidings.Service("flows")

        @service.workflow(receives=[Add])
        def flow(job: Job, wf: tidings.BlockingWorkflow) -> None:
            early, asked = wf.receive("early", Add), wf.receive("asked", Add)
            wf.reply(asked, early.by + asked.by)

        with capture_events() as events:
            events.handle(service, Add(by=2))
            events.handle(service, Job())
            self.assertEqual(client.ask(service, Add(by=3)), 5)
            self.assertRaises(tidings.RequestFailed, client.ask, service, Add())

    def test_a_keyed_handler_gets_its_key_and_the_stored_time(self) -> None:
        tally, seen = tidings.Service("tally", state=int), []

        @tally.on(key_by=lambda job: job.action or None)
        def count(job: Job, cx: tidings.Cx[int]) -> None:
            cx.state += 1
            seen.append((cx.key, cx.state, cx.blocking_stored_at() == cx.time))

        with capture_events() as events:
            client.publish_all([Job(action="x"), Job(), Job(key="b", action="x")])
            events.deliver(tally)
        self.assertEqual(seen, [("x", 1, True), ("x", 2, True)])

    def test_handlers_keep_their_hooks_and_their_states(self) -> None:
        counter, seen = tidings.Service("counter", state=int), []

        @counter.around
        async def hook(cx: tidings.Cx, call_next: tidings.Next) -> None:
            await sync_to_async(Note.objects.create)(text=cx.key)
            await call_next()

        @counter.on
        def add(add: Add, cx: tidings.Cx[int]) -> int:
            cx.state += add.by
            transaction.on_commit(lambda: seen.append(notes()))
            return cx.state

        with capture_events() as events:
            self.assertEqual(events.handle(counter, Add(by=2)), 2)
            self.assertEqual(client.ask(counter, Add(by=3)), 5)
            events.deliver(counter)
        self.assertEqual(seen, [["a"], ["a", "a"]])
