"""Steps, progress, cancellations, traces, gaps and fencing, as a fake node sees them."""

import asyncio
import json
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from hashlib import sha256
from typing import Any

import pytest
from fake_leases import Leases, Reply, fake_leases, leasing_to, problem
from fake_node import Call, fake_node, hang
from support import Add, Job, python, until

import tidings
from tidings import Batch, Cancelled, Cx, Fatal, Instance, Limit, RawEvent, Service
from tidings._step_values import input_hash, step_key
from tidings.testing import RecordedCancellation, TestCx

CAPTURED = """
import django, django.conf, tidings
from django.db import connection
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
django.conf.settings.configure(DATABASES={"default": database})
django.setup()
from tidings.django import client
from tidings.django.testing import capture_events

class Job(tidings.Event, topic="jobs", type="job.v1", key="key"):
    key: str

class Task(tidings.Event, topic="jobs", type="task.v1", key="key"):
    key: str

service, runs = tidings.Service("worker"), []

@service.on(cancellable=True)
def work(job: Job, cx: tidings.Cx):
    runs.append(job.key)
    cx.progress(1)
    assert [cx.step(name, lambda key: name) for name in "xy"] == ["x", "y"]

@service.on
async def work_async(task: Task, cx: tidings.Cx):
    runs.append(task.key)
    assert await cx.step("z", lambda key: 1) == 1
    assert (await cx.cancel_key(service, "c")).count == 1

with capture_events(crash_after_each_step=True) as events:
    _, b, *_ = client.publish_all([Job(key="a"), Job(key="b"), Task(key="c"), Job(key="c")])
    assert client.cancel_event(service, b)
    events.deliver(service)
print("".join(runs), [events.step_calls(name) for name in "xyz"])
"""


@pytest.fixture(autouse=True)
def quick_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tidings._attempts.HEARTBEAT", 0.05)


@pytest.fixture
def patient_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a run would otherwise release its later events."""
    monkeypatch.setattr("tidings._run._SLOW_AFTER", 60)


class LongJob:
    """A service whose handler has one step before it waits, and one afterwards."""

    def __init__(self) -> None:
        self.service = Service("worker")
        self.may_go_on = asyncio.Event()
        self.trail: list[str] = []
        self.service.on(self.work)

    async def work(self, job: Job, cx: Cx) -> None:
        await cx.step("first", lambda key: asyncio.sleep(0))
        self.trail.append("waits")
        try:
            await self.may_go_on.wait()
        except asyncio.CancelledError:
            self.trail.append("cancelled")
            raise
        if job.action != "no more steps":
            await cx.step("second", lambda key: asyncio.sleep(0))
        self.trail.append("ends")

    async def start(self, leases: Leases, *jobs: Job) -> None:
        leases.grant(*jobs or [Job()])
        await until(lambda: self.trail)


def test_keys_and_hashes_are_those_of_the_other_languages() -> None:
    assert step_key("prefix", "charge") == "4ca0304f5f9bfb308209069eafc58a7b"
    assert input_hash({"a": 1}) == "015abd7f5cc57a2d"
    value = {"b": [1.0, -0.0, 2.5e3, 1e21, 1.2e-7, 0.5, 1e-5, 1e20], "a": "é\n"}
    text = '{"a":"é\\n","b":[1,0,2500,1e+21,1.2e-7,0.5,0.00001,100000000000000000000]}'
    assert input_hash(value) == sha256(text.encode()).hexdigest()[:16]
    assert input_hash({"tags": set("abcdefgh")}) == input_hash({"tags": list("abcdefgh")})


@pytest.mark.usefixtures("patient_runs")
async def test_the_earlier_and_later_events_of_a_run_are_reported_before_the_opening() -> None:
    service = Service("worker")

    @service.on
    async def work(add: Add, cx: Cx) -> None:
        if add.by == 1:
            await cx.step("pay", lambda key: asyncio.sleep(0))

    async with leasing_to(service) as leases:
        leases.grant(Add(by=0), Add(by=1), Add(by=2))
        await until(lambda: leases.steps[1])
    first = next(it for it in leases.node.calls if b"outcomes" in it.body or "/steps" in it.path)
    outcomes = [(it["token"], it["outcome"]) for it in json.loads(first.body)["outcomes"]]
    assert outcomes == [("L1.0", "ack"), ("L1.2", "release")]


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.usefixtures("patient_runs")
async def test_a_handler_cancels_its_own_key_after_the_earlier_events(is_blocking: bool) -> None:
    service = Service("worker")

    def work(add: Add, cx: Cx) -> None:
        if add.by == 1:
            cx.blocking_cancel_key(service, cx.key)

    async def work_async(add: Add, cx: Cx) -> None:
        if add.by == 1:
            await cx.cancel_key(service, cx.key)

    service.on(work if is_blocking else work_async)
    async with leasing_to(service) as leases:
        leases.grant(Add(by=0), Add(by=1))
        assert await leases.kinds(2) == [("L1", 0, "ack"), ("L1", 1, "ack")]
    ends = [call.path.rpartition("/")[2] for call in leases.node.calls]
    ack = next(n for n, call in enumerate(leases.node.calls) if b"outcomes" in call.body)
    assert ack < ends.index("open") < ends.index("cancellations")


@pytest.mark.parametrize(
    ("status", "retry", "kind"),
    [
        (410, "never", "release"),
        (507, "same", "no_capacity"),
        (503, "same", "unavailable"),
        (413, "never", "unstorable"),
    ],
)
async def test_a_refused_step_decides_the_outcome(status: int, retry: str, kind: str) -> None:
    service, calls = Service("worker", timeout=3), list[str]()

    @service.on
    def work(job: Job, cx: Cx) -> None:
        for name in ("a", "b"):
            with suppress(Exception):
                cx.step(name, calls.append)

    async with leasing_to(service) as leases:
        leases.faults["steps"] = problem(status, retry)
        assert ((await leases.handle(Job()))["outcome"], calls) == (kind, [])


async def test_the_first_record_counts_and_a_handler_can_cancel_a_running_step() -> None:
    service, tasks = Service("worker"), []

    @service.on
    async def work(add: Add, cx: Cx) -> int:
        async def overtaken(key: str) -> int:
            leases.steps[0]["a"] = {"name": "a", "result": 7, "started_ms": 0, "duration_ms": 0}
            return 8

        tasks.append(asyncio.create_task(cx.step("stray", lambda key: asyncio.sleep(60))))
        result = await cx.step("a", overtaken)
        tasks[0].cancel()
        return result

    async with leasing_to(service) as leases:
        assert (await leases.handle(Add(), wants_reply=True))["reply"] == 7
        assert tasks[0].cancelled() and leases.steps[0]["stray"]["abandoned"]


async def test_a_batch_has_no_steps() -> None:
    service = Service("worker")

    @service.on
    def work(batch: Batch[Job]) -> None:
        with suppress(Exception):
            batch[0].step("a", str)

    async with leasing_to(service) as leases:
        assert "cannot run steps" in (await leases.handle(Job()))["error"]


async def test_heartbeats_have_the_progress_and_the_step() -> None:
    service = Service("worker")

    @service.on
    async def work(job: Job, cx: Cx) -> None:
        cx.progress(3, 10, "é" * 200)
        await cx.step("copy", lambda key: until(lambda: any(map(step_of, leases.reports))))

    def step_of(report: Any) -> object:
        return any(it.get("step") for it in report.get("running", ()))

    async with leasing_to(service) as leases:
        await leases.handle(Job())
    [running] = next(filter(step_of, leases.reports))["running"]
    assert running["progress"] == {"done": 3, "total": 10, "message": "é" * 128}
    assert running["step"] == "copy" and running["for_ms"] > 0


@pytest.mark.parametrize("is_blocked", [False, True])
async def test_a_large_heartbeat_lists_one_token_per_run(is_blocked: bool) -> None:
    service, started = Service("worker"), list[int]()

    @service.on
    async def store(batch: Batch[Job]) -> None:
        started.append(len(batch))
        await asyncio.sleep(60)

    async with leasing_to(service) as leases:
        for key in "abcde":
            leases.grant(*[Job(key=key)] * 256)
        await until(lambda: sum(started) == 5 * 256)
        assert service._consumer
        if is_blocked:
            service._consumer.attempts._beating.cancel()
            leases.reports.clear()
            await service._consumer.attempts.stand_in(service._consumer.process.transport)
        await until(lambda: any("L5.0" in str(it) for it in leases.reports))
        tokens = sorted(it["token"] for it in leases.reports[-1]["running"])
        assert tokens == ["L1.0", "L2.0", "L3.0", "L4.0", "L5.0"]


@pytest.mark.parametrize("status", [400, 413, 422])
async def test_an_invalid_heartbeat_interrupts_nothing(status: int) -> None:
    job = LongJob()
    async with leasing_to(job.service) as leases:
        await job.start(leases)
        leases.faults["report"], calls = problem(status), leases.node.calls
        calls.clear()
        await until(lambda: len(calls) > 2 or "cancelled" in job.trail)
        leases.faults.clear()
        job.may_go_on.set()
        assert await leases.kinds(1) == [("L1", 0, "ack")]


async def test_a_step_that_outlasts_a_parallel_step_reports_its_own_start() -> None:
    service = Service("worker")

    def reported() -> list[Any]:
        running = (it for report in leases.reports for it in report.get("running", ()))
        return [it for it in running if it.get("step") == "long"]

    @service.on
    async def work(job: Job, cx: Cx) -> None:
        await asyncio.gather(
            cx.step("long", lambda key: until(reported)),
            cx.step("short", lambda key: asyncio.sleep(0.3)),
        )

    async with leasing_to(service) as leases:
        await leases.handle(Job())
    short = leases.steps[0]["short"]
    assert reported()[0]["step_started_ms"] <= short["started_ms"]


@pytest.mark.parametrize("way", ["notice", "receipt"])
async def test_a_cancellation_interrupts_the_handler(way: str) -> None:
    job = LongJob()
    async with leasing_to(job.service) as leases:
        await job.start(leases)
        if way == "notice":
            await leases.notify("cancel", service="worker", token="L1.0")
        else:
            leases.receipt["cancelled"] = ["L1.0"]
        assert await leases.kinds(1) == [("L1", 0, "release")]
        assert job.trail == ["waits", "cancelled"]


async def test_a_cancelled_thread_keeps_its_key_until_it_notices() -> None:
    service, trail, may_look = Service("worker"), list[str](), threading.Event()

    @service.on
    def work(job: Job, cx: Cx) -> None:
        trail.append("starts")
        may_look.wait(60)
        with pytest.raises(tidings.Interrupted):
            cx.progress(1)
        with pytest.raises(tidings.Interrupted):
            cx.step("a", trail.append)
        trail.append("interrupted")

    async with leasing_to(service) as leases:
        leases.grant(Job())
        await until(lambda: trail)
        await leases.notify("cancel", service="worker", token="L1.0")
        assert await leases.kinds(1) == [("L1", 0, "overdue")]
        may_look.set()
        assert (await leases.kinds(2))[1] == ("L1", 0, "release")
        assert trail == ["starts", "interrupted"]


async def test_the_clients_cancel_and_learn_of_cancellations() -> None:
    async def answer(call: Call) -> tuple[int, Any]:
        return 200, {"outcome": "cancelled", "cancelled": 2, "was_running": True, "offset": 0}

    async with fake_node(answer) as node, tidings.AsyncClient(server=node.url) as client:
        published = tidings.Published("7", "jobs", 0, False)
        assert await client.cancel_event("worker", published) == Cancelled("cancelled", 2, True)
        await client.cancel_event("worker", "7", topic="jobs")
        with tidings.Client(server=node.url) as blocking:
            await asyncio.to_thread(blocking.cancel_key, "worker", "a")
        assert {call.path for call in node.calls} == {"/v1/services/worker/cancellations"}
        bodies = [{"topic": "jobs", "offset": 0}, {"topic": "jobs", "id": "7"}, {"key": "a"}]
        assert [json.loads(call.body) for call in node.calls] == bodies
        with pytest.raises(tidings.AskCancelled):
            await client.ask("worker", Add())


async def test_only_the_last_failure_is_an_error_with_a_trace(
    caplog: pytest.LogCaptureFixture,
) -> None:
    service = Service("worker", timeout=3)

    @service.on
    async def work(job: Job, cx: Cx) -> None:
        if job.action == "hang":
            await asyncio.sleep(60)
        if job.action == "step":
            await cx.step("renews", lambda key: asyncio.sleep(0))
        errors = {"fatal": Fatal("no"), "wait": tidings.RetryIn(1)}
        raise errors.get(job.action, ValueError("é" * 20_000))

    async def fail(action: str, is_last: bool) -> tuple[int, str]:
        outcome = await leases.handle(Job(action=action), is_last_attempt=is_last)
        record = caplog.records[-1]
        assert record.exc_info or record.levelno < logging.ERROR
        return record.levelno, outcome.get("trace", "")

    async with leasing_to(service) as leases:
        for action, is_last in [("", False), ("wait", True), ("step", True)]:
            assert await fail(action, is_last) == (logging.WARNING, "")
        for action, is_last in [("fatal", False), ("hang", True), ("", True)]:
            level, trace = await fail(action, is_last)
            assert level == logging.ERROR and ", in work\n" in trace
        assert "was cut" in trace and len(trace.encode()) <= 16 * 1024


async def test_the_trace_of_a_timeout_shows_where_the_thread_of_a_handler_is() -> None:
    service, may_end = Service("worker", timeout=0.2), threading.Event()

    def call_the_bank() -> None:
        may_end.wait(60)
        raise ConnectionError

    @service.on
    def work(job: Job) -> None:
        call_the_bank()

    async with leasing_to(service) as leases:
        assert (await leases.handle(Job(), is_last_attempt=True))["outcome"] == "overdue"
        may_end.set()
        await leases.kinds(2)
    trace = leases.outcomes[1]["trace"]
    assert trace.index(", in work\n") < trace.index(", in call_the_bank\n")


async def cut_off(leases: Leases, reply: Reply) -> None:
    """Fails all requests, and waits until the service has tried twice to come back."""
    leases.faults[""], n_calls = reply, len(leases.node.calls)
    for socket in leases.node.sockets.copy():
        await socket.close()
    await until(lambda: sum(it.path.endswith("/lease") for it in leases.node.calls[n_calls:]) > 1)


@pytest.mark.parametrize("transport", ["auto", "http"])
@pytest.mark.parametrize("reply", [problem(503, "same"), (502, "Bad Gateway"), (404, "No Route")])
async def test_a_call_and_its_outcome_survive_gaps(
    transport: str, reply: Reply, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIDINGS_CLIENT__TRANSPORT", transport)
    job = LongJob()
    async with leasing_to(job.service) as leases:
        await job.start(leases, Job(action="no more steps"))
        for has_ended in (False, True):
            await cut_off(leases, reply)
            if has_ended:
                job.may_go_on.set()
                await until(lambda: "ends" in job.trail)
            sequence = leases.requests[-1]["sequence"]
            leases.requests, leases.faults = [], {"report": reply}
            await until(lambda: leases.requests)
            assert leases.requests[0]["holding"] == ["L1.0"]
            assert leases.requests[0]["sequence"] > sequence
        leases.faults.clear()
        assert await leases.kinds(1) == [("L1", 0, "ack")]
    assert job.trail == ["waits", "ends"]


@pytest.mark.parametrize("fault", ["draining", "hung", "failing reports"])
async def test_a_call_continues_at_the_next_node(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("random.choice", lambda urls: urls[0])
    job = LongJob()
    async with (
        fake_leases() as first,
        fake_leases() as second,
        Instance(job.service, server=[first.node.url, second.node.url]),
    ):
        await job.start(first)
        with monkeypatch.context() as patch:
            patch.setattr("tidings._transport.PATIENCE", 0.5)
            if fault == "draining":
                await first.notify("draining")
            elif fault == "hung":
                first.node.answer = hang
            first.faults["report"] = first.faults["steps"] = problem(503, "same")
            await until(lambda: second.requests)
        assert second.requests[0]["holding"] == ["L1.0"]
        job.may_go_on.set()
        assert await second.kinds(1) == [("L1", 0, "ack")]
    assert job.trail == ["waits", "ends"] and list(second.steps[0]) == ["second"]


@pytest.mark.parametrize("sign", ["status", "list", "holding", "same event", "same key", "revoked"])
async def test_a_stale_token_interrupts_its_handler(sign: str) -> None:
    job = LongJob()
    async with leasing_to(job.service) as leases:
        await job.start(leases)
        await until(lambda: job.service._consumer and job.service._consumer.attempts.slow_runs)
        if sign == "list":
            leases.receipt["fenced"] = ["L1.0"]
        elif sign.startswith("same"):
            leases.grant(Job(), offset=0 if sign == "same event" else 1)
        elif sign == "revoked":
            leases.faults["report"] = problem(401)
        else:
            leases.stale.add("L1.0")
        if sign == "holding":
            leases.faults["report"] = problem(503, "same")
            await leases.node.sockets[0].close()
        await until(lambda: "cancelled" in job.trail)
        leases.faults.clear()
        if sign != "revoked":
            assert await leases.kinds(1) == [("L1", 0, "release")]
        if sign.startswith("same"):
            await until(lambda: job.trail == ["waits", "cancelled", "waits"])


@pytest.mark.parametrize("topic", ["jobs.eu", "jobs.us"])
@pytest.mark.parametrize(("token", "outcome"), [("L1.0", "release"), ("L1.1", "ack")])
async def test_a_batch_needs_only_the_first_token_of_each_key(
    token: str, outcome: str, topic: str
) -> None:
    """After a gap, a node fences a key's later events, although nobody else can take them."""
    service = Service("worker")

    @service.on(topic="jobs.*")
    async def store(batch: Batch[Job]) -> None:
        assert service._consumer
        [run] = service._consumer.attempts.runs
        leases.receipt["fenced"] = [token]
        await until(lambda: run._fenced)

    async with leasing_to(service) as leases:
        leases.grant(*(RawEvent(it, "job.v1", {"key": "a"}, "a") for it in ("jobs.eu", topic)))
        assert await leases.kinds(2) == [("L1", 0, outcome), ("L1", 1, outcome)]


async def test_a_key_from_another_topic_interrupts_its_stale_handler() -> None:
    job = LongJob()
    async with leasing_to(job.service) as leases:
        await job.start(leases)
        await until(lambda: job.service._consumer and job.service._consumer.attempts.slow_runs)
        await leases.handle(Job(), offset=1, topic="other")
        assert job.trail == ["waits", "cancelled"]


@pytest.mark.parametrize("status", [401, 403, 422])
async def test_a_dropped_outcome_is_released_by_a_new_subscription(status: int) -> None:
    """Otherwise the heartbeats of a long job from the same grant would keep its event open."""
    service = Service("worker")

    @service.on
    async def work(job: Job) -> None: ...

    async with leasing_to(service) as leases:
        leases.faults["report"], n_requests = problem(status), len(leases.requests)
        leases.grant(Job())
        await until(lambda: len(leases.requests) > n_requests)
        assert not leases.requests[-1].get("holding")


@pytest.mark.parametrize("transport", ["auto", "http"])
async def test_empty_subscriptions_cause_no_busy_loop(
    transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIDINGS_CLIENT__TRANSPORT", transport)
    async with fake_leases() as leases:
        grant = {"instance": "i", "service": "worker", "now_ms": 0, "events": []}
        leases.faults["lease"], began = (200, grant), time.monotonic()
        async with Instance(LongJob().service, server=leases.node.url):
            await until(lambda: sum(it.path.endswith("/lease") for it in leases.node.calls) > 20)
            assert time.monotonic() - began > 0.9


@pytest.mark.parametrize("reaction", ["earlier", "later"])
async def test_a_dead_letter_reaction_shares_its_key_with_no_handler(reaction: str) -> None:
    """A reaction blocks its key at the node, so the earlier call's token must be stale."""
    service, trail = Service("worker"), list[str]()

    async def wait() -> None:
        trail.append("starts")
        try:
            await asyncio.sleep(60)
        finally:
            trail.append("ends")

    @service.on
    async def work(job: Job) -> None:
        await wait()

    @service.on_dead_letter
    async def react(job: Job, error: tidings.FinalError, cx: Cx) -> None:
        await wait()

    fields: dict[str, Any] = {"earlier": {}, "later": {}}
    fields[reaction]["given_up"] = {"reason": "fatal", "error": ""}
    async with leasing_to(service) as leases:
        leases.grant(Job(), **fields["earlier"])
        # A real token goes stale only after many seconds, long after its run counts as slow.
        await until(lambda: service._consumer and service._consumer.attempts.slow_runs)
        leases.grant(Job(), offset=1, **fields["later"])
        await until(lambda: trail.count("starts") == 2)
        assert trail == ["starts", "ends", "starts"]


@pytest.mark.usefixtures("patient_runs")
async def test_a_stale_token_with_an_outcome_interrupts_nothing() -> None:
    """A repeated report gets this response."""
    service = Service("worker")

    @service.on
    async def work(add: Add, cx: Cx) -> None:
        if add.by:
            await cx.step("pay", lambda key: asyncio.sleep(0.01))

    async with leasing_to(service) as leases:
        leases.stale.add("L1.0")
        leases.grant(Add(by=0), Add(by=1))
        assert await leases.kinds(2) == [("L1", 0, "ack"), ("L1", 1, "ack")]


async def test_one_stale_token_releases_its_batch_after_the_cleanup() -> None:
    service, trail, may_end = Service("worker"), list[str](), asyncio.Event()

    @service.on
    async def work(batch: Batch[Job]) -> None:
        try:
            await asyncio.sleep(60)
        finally:
            trail.append("cleans up")
            await may_end.wait()

    async with leasing_to(service) as leases:
        leases.stale.add("L1.0")
        leases.grant(Job(key="a"), Job(key="b"))
        assert await leases.kinds(2) == [("L1", 0, "release"), ("L1", 1, "overdue")]
        may_end.set()
        assert (await leases.kinds(3))[2] == ("L1", 1, "release") and trail == ["cleans up"]


async def test_a_push_that_may_have_expired_is_released(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing has confirmed the socket for a whole lease time, as after a frozen process."""
    monkeypatch.setattr("tidings._subscription.monotonic", lambda: time.monotonic() - 10)
    job = LongJob()
    async with leasing_to(job.service) as leases:
        assert (await leases.handle(Job()))["outcome"] == "release" and not job.trail


async def test_runs_share_a_report_but_not_its_rejection() -> None:
    service, started, may_end = Service("worker"), list[str](), asyncio.Event()
    sizes: list[int] = []

    @service.on
    async def work(job: Job) -> None:
        started.append(job.key)
        await may_end.wait()

    async def answer(call: Call) -> Reply:
        if b'"L2.0","outcome":"ack"' not in call.body:
            return await leases.answer(call)
        sizes.append(len(json.loads(call.body)["outcomes"]))
        return problem(413)

    async with leasing_to(service) as leases:
        leases.node.answer = answer
        for key in "abcd":
            leases.grant(Job(key=key))
        await until(lambda: len(started) == 4)
        may_end.set()
        kinds = [kind for _, _, kind in sorted(await leases.kinds(4))]
    assert kinds == ["ack", "unstorable", "ack", "ack"] and sizes == [4, 2, 1]


async def test_a_service_takes_no_events_while_a_read_model_is_behind() -> None:
    job, cache = LongJob(), Service("cache", broadcast=True)
    catching_up: asyncio.Queue[bool] = asyncio.Queue()

    @cache.on
    async def remember(job: Job) -> None: ...

    async def answer(call: Call) -> Reply:
        grant = {"instance": "c", "service": "cache.1", "now_ms": 0, "events": []}
        while call.path.endswith("cache/lease"):
            await call.push(grant | {"is_catching_up": await catching_up.get()})
        return await leases.answer(call)

    async with fake_leases() as leases:
        leases.node.answer = answer
        async with Instance(job.service, cache, server=leases.node.url, drain_timeout=0):
            catching_up.put_nowait(False)
            await job.start(leases)
            catching_up.put_nowait(True)
            await until(lambda: leases.requests[-1]["max_events"] == 0)
            assert leases.requests[-1]["holding"] == ["L1.0"]
            assert (await leases.handle(Job(key="b"), offset=1))["outcome"] == "release"
            catching_up.put_nowait(False)
            await until(lambda: leases.requests[-1]["max_events"] > 0)
            assert job.trail == ["waits"]


@pytest.mark.parametrize("kind", ["async", "def", "parallel"])
async def test_a_stopping_instance_starts_no_step_that_it_would_interrupt(
    kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    service, trail, is_stopping = Service("worker"), list[str](), threading.Event()

    async def work_async(job: Job, cx: Cx) -> None:
        async def outer(key: str) -> None:
            trail.append("outer")
            await asyncio.to_thread(is_stopping.wait)
            await asyncio.sleep(0.1)
            await cx.step("inner", lambda key: None)

        async def late() -> None:
            await asyncio.to_thread(is_stopping.wait)
            await cx.step("late", trail.append)

        try:
            if kind == "parallel":
                await asyncio.gather(cx.step("outer", outer), late(), return_exceptions=True)
            else:
                await cx.step("outer", outer)
                await cx.step("slow", trail.append)
                await late()
            trail.append("went on")
        finally:
            await asyncio.sleep(0.01)
            trail.append("cleaned up")

    def work(job: Job, cx: Cx) -> None:
        def outer(key: str) -> None:
            trail.append("outer")
            is_stopping.wait()
            cx.step("inner", lambda key: None)

        try:
            cx.step("outer", outer)
            cx.step("slow", trail.append)
            cx.step("late", trail.append)
        except tidings.Suspended:
            trail.append("cleaned up")
            raise

    if kind == "def":
        service.on(work)
    else:
        service.on(work_async)
    async with fake_leases() as leases:
        slow = {"name": "slow", "started_ms": 0, "duration_ms": 40_000, "attempt": 1}
        leases.steps[0]["slow"] = slow
        async with Instance(service, server=leases.node.url, drain_timeout=60):
            leases.grant(Job())
            await until(lambda: trail)
            began = time.monotonic()
            asyncio.get_running_loop().call_later(0.1, is_stopping.set)
        assert await leases.kinds(1) == [("L1", 0, "release")] and time.monotonic() < began + 20
    await until(lambda: len(trail) > 1)
    assert trail == ["outer", "cleaned up"]
    assert list(leases.steps[0]) == ["slow", "inner", "outer"]
    assert not [it for it in caplog.records if it.levelno >= logging.WARNING]


@pytest.mark.parametrize("kind", ["threads", "timeout"])
async def test_a_step_that_a_stop_holds_back_waits_for_the_step_beside_it(kind: str) -> None:
    """The sibling is recorded even if the handler's own timeout ends that wait."""
    service, trail, is_stopping = Service("worker"), list[str](), threading.Event()

    def upload(key: str) -> None:
        trail.append("upload")
        is_stopping.wait()
        time.sleep(0.1)

    def in_threads(job: Job, cx: Cx) -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(lambda: cx.step("upload", upload))
            is_stopping.wait()
            cx.step("mail", trail.append)

    async def with_timeout(job: Job, cx: Cx) -> None:
        uploading = asyncio.ensure_future(
            cx.step("upload", lambda key: asyncio.to_thread(upload, key))
        )
        await asyncio.to_thread(is_stopping.wait)
        await asyncio.wait_for(cx.step("mail", trail.append), 0.01)
        await uploading

    if kind == "threads":
        service.on(in_threads)
    else:
        service.on(with_timeout)
    async with fake_leases() as leases:
        export = {"name": "export", "started_ms": 0, "duration_ms": 40_000, "attempt": 1}
        leases.steps[0]["export"] = export
        async with Instance(service, server=leases.node.url, drain_timeout=60):
            leases.grant(Job())
            await until(lambda: trail)
            began = time.monotonic()
            asyncio.get_running_loop().call_later(0.1, is_stopping.set)
        assert await leases.kinds(1) == [("L1", 0, "release")] and time.monotonic() < began + 20
    assert trail == ["upload"]
    assert "upload" in leases.steps[0]


async def test_a_stopping_instance_finishes_a_job_whose_steps_fit_into_the_drain() -> None:
    service, is_stopping, trail = Service("worker"), asyncio.Event(), list[int]()

    @service.on
    async def work(job: Job, cx: Cx) -> None:
        trail.append(cx.offset)
        await is_stopping.wait()
        for name in "abc":
            await cx.step(name, lambda key: asyncio.sleep(0.01))

    async with fake_leases() as leases:
        async with Instance(service, server=leases.node.url, drain_timeout=60):
            leases.grant(Job())
            await until(lambda: trail)
            asyncio.get_running_loop().call_later(0.1, is_stopping.set)
        assert await leases.kinds(1) == [("L1", 0, "ack")]


async def test_a_stopping_instance_stays_subscribed_without_taking_events(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TIDINGS_NODE__DRAIN_TIMEOUT", "1m 30s")
    job = LongJob()
    async with fake_leases() as leases:
        instance = await Instance(job.service, server=leases.node.url).__aenter__()
        await job.start(leases)
        stop = asyncio.create_task(instance.__aexit__())
        await until(lambda: leases.requests[-1]["max_events"] == 0)
        assert leases.requests[-1]["holding"] == ["L1.0"]
        leases.grant(Job(key="b"), offset=9)
        assert await leases.kinds(1) == [("L2", 9, "release")]
        job.may_go_on.set()
        began = time.monotonic()
        await stop
        assert (await leases.kinds(2))[1] == ("L1", 0, "ack") and time.monotonic() < began + 30
    assert leases.requests[0]["client"]["drain_timeout_ms"] == 90_000
    assert Instance(job.service, drain_timeout=2)._drain_timeout == 2
    monkeypatch.setenv("TIDINGS_NODE__DRAIN_TIMEOUT", "soon")
    with pytest.raises(ValueError, match="TIDINGS_NODE__DRAIN_TIMEOUT"):
        Instance(job.service)


@pytest.mark.parametrize(
    ("options", "silence_ms"),
    [({"timeout": 5}, 5000), ({"timeout": 3600}, 30_000), ({"max_silence": 600}, 600_000)],
)
def test_only_max_silence_allows_a_long_silence(options: Any, silence_ms: int) -> None:
    service = Service("worker")
    service.on(**options)(LongJob().work)
    plan: Any = service._plan.to_json()
    assert plan["handlers"][0]["max_silence_ms"] == silence_ms


def test_the_plan_has_priorities_and_rates() -> None:
    service = Service("worker", limit=Limit(per_hour=5))

    @service.on(priority="high", cancellable=True)
    def work(job: Job) -> None: ...

    plan: Any = service._plan.to_json()
    assert plan["limit"]["per_hour"] == 5
    assert plan["handlers"][0]["priority"] == "high" and plan["handlers"][0]["cancellable"]
    with pytest.raises(tidings.PlanError, match="only one"):
        Limit(per_second=1, per_minute=1)
    with pytest.raises(tidings.PlanError, match="positive integer"):
        Limit(per_second=0)


async def test_a_test_context_has_steps_progress_and_cancellations() -> None:
    cx: TestCx = TestCx(steps={"old": 1, "declined": Fatal("no funds")})
    assert [await cx.step(name, lambda key: asyncio.sleep(0, 2)) for name in ("old", "new")] == [
        1,
        2,
    ]
    with pytest.raises(tidings.StepFailed, match="no funds"):
        await cx.step("declined", lambda key: asyncio.sleep(0))
    assert (cx.steps["new"], cx.step_calls("old"), cx.step_calls("new")) == (2, 0, 1)
    cx.progress(1, 2)
    assert await cx.cancel_key("exports", "7")
    assert cx.last_progress == (1, 2, None)
    assert cx.cancellations == [RecordedCancellation("exports", "7")]
    cx.interrupt()
    with pytest.raises(tidings.Interrupted):
        cx.progress(2, 2)


def test_too_many_steps_are_refused_before_the_call() -> None:
    cx: TestCx = TestCx(steps={str(n): n for n in range(1000)})
    with pytest.raises(tidings.Suspended, match="only 1000 steps"):
        cx.step("more", str)
    assert cx.step_calls("more") == 0


async def test_captured_events_run_steps_and_can_be_cancelled() -> None:
    async with python("-c", CAPTURED) as process:
        output, _ = await process.communicate()
    assert output == b"aaacc [1, 1, 1]\n"
