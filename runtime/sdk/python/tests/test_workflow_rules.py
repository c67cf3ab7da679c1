"""The rules of workflows, without a node."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any, assert_type

import pytest
from fake_key import DAY, HOUR, TIMERS, Body, FakeKey, Start
from support import Add, Done, Job

import tidings
from tidings import (
    AskFailed,
    Cx,
    Fatal,
    PlanError,
    RawEvent,
    Service,
    StepCancelled,
    StepFailed,
    Workflow,
)
from tidings._workflow import replay, runner, store
from tidings._workflow.format import token_of
from tidings.testing import TestCx

# The coroutines that a test forgets on purpose.
unawaited: list[Any] = []


class Other(tidings.Event, topic="jobs", type="other.v1", key="key"):
    key: str = "a"


async def slow(key: str) -> None:
    for _ in range(30):
        await asyncio.sleep(0)


def increment(cx: Cx[int]) -> int:
    cx.state += 1
    return cx.state


async def perform(wf: Workflow[int], op: str) -> object:
    verb, _, name = op.partition(":")
    name = name or verb
    operations: dict[str, Callable[[], Awaitable[object]]] = {
        "sleep": lambda: wf.sleep(name, DAY),
        "receive": lambda: wf.receive(name, Job, timeout=DAY),
        "ask": lambda: wf.ask_all(name, "parts", [Add(key="x"), Add(key="y"), Add(key="x")]),
        "once": lambda: wf.once(name, increment),
        "emit": lambda: wf.emit(name, Done()),
        "uuid": lambda: wf.uuid(name),
        "patched": lambda: wf.patched(name),
        "continue": lambda: wf.continue_as_new(Start()),
    }
    result = await (operations[verb]() if verb in operations else wf.step(name, slow))
    return result.action if isinstance(result, Job) else result


def script(ops: str, undo: str = "") -> Body:
    """A word is an operation, with an optional `:name`. Unknown words are steps."""

    async def body(wf: Workflow[int]) -> object:
        try:
            return [it for op in ops.split() if (it := await perform(wf, op)) is not None]
        except StepFailed:
            for op in undo.split():
                await perform(wf, op)
            raise

    return body


async def started(body: Body, **options: Any) -> FakeKey:
    key = FakeKey(body, **options)
    assert await key.start() == "ack"
    return key


@pytest.mark.parametrize("must_crash", [False, True])
async def test_every_operation_takes_effect_once(must_crash: bool) -> None:
    key = FakeKey(script("a once:1 emit sleep b once:2 receive ask c"))
    key.probe.must_crash = must_crash
    await key.start()
    assert (key.calls, len(key.acked("emit"))) == (["a"], 1)
    await key.advance(DAY)
    await key.send(Job(action="go"))
    await key.answer(4, 5, 6)
    assert key.replies == {"r1": [1, 2, "go", [4, 5, 6]]}
    assert (key.calls, len(key.acked("emit")), len(key.acked("asks"))) == (["a", "b", "c"], 1, 1)
    assert len(key.inputs) == (4 * 2 + 3 if must_crash else 4)
    assert list(key.timers) == ["tidings.expiry"]


async def test_values_keep_their_types_and_replay() -> None:
    seen = []

    async def power(n: int) -> int:
        return 1 << n

    async def price(key: str) -> Decimal:
        return Decimal("1.10")

    async def body(wf: Workflow[int]) -> None:
        values = (
            assert_type(await wf.step("key", lambda key: key), str),
            assert_type(await wf.step("price", price), Decimal),
            assert_type(await wf.step("big", lambda key: power(70)), int),
            assert_type(await wf.once("job", lambda cx: Job(), returns=Job), Job),
            assert_type(await wf.once("state", lambda cx: cx.state), int),
            await wf.now("now"),
            await wf.random("random"),
            await wf.uuid("uuid"),
        )
        seen.append(values)
        await wf.sleep_until("noon", datetime.fromtimestamp(10**9 + 60, UTC))

    key = await started(body)
    assert key.timers == {"tidings.wake": 10**12 + 60_000}
    await key.advance(60)
    seed = token_of("flows\na\nr1\nstart.v1")
    assert seen[0] == seen[1]
    assert seen[0][:4] == (token_of(f"{seed}/0\nkey"), Decimal("1.10"), 1 << 70, Job())


@pytest.mark.parametrize("way", ["plain", "swallowed", "gather", "group", "in a group"])
async def test_nothing_takes_effect_while_a_wait_unwinds(way: str) -> None:
    async def body(wf: Workflow[int]) -> str:
        try:
            if way == "gather":
                await asyncio.gather(wf.sleep("nap", DAY), return_exceptions=True)
            elif way.endswith("group"):
                async with asyncio.TaskGroup() as group:
                    nap = wf.sleep("nap", DAY)
                    await (group.create_task(nap) if way == "group" else nap)
            else:
                with suppress(BaseException if way == "swallowed" else Exception):
                    await wf.sleep("nap", DAY)
        finally:
            for op in ("emit", "once", "close"):
                with suppress(BaseException):
                    await perform(wf, op)
        return "done"

    key = await started(body)
    assert not (key.calls or key.acked("emit") or key.replies or "state" in key.outcomes[0])
    await key.advance(DAY)
    assert (key.calls, len(key.acked("emit")), key.replies) == (["close"], 1, {"r1": "done"})


def forgetting(forgotten: Body, then: str) -> Body:
    def body(wf: Workflow[int]) -> Awaitable[object]:
        unawaited.append(forgotten(wf))
        return script(then)(wf)

    return body


def change_and_fail(cx: Cx[int]) -> None:
    cx.state = 5
    raise Fatal("half done")


async def delete_and_change(wf: Workflow[int]) -> None:
    await wf.once("delete", lambda cx: cx.delete_state())
    await wf.once("add", increment)


@pytest.mark.parametrize(
    ("broken", "error"),
    [
        (script("a a"), "'a' is used twice"),
        (script("a sleep:a"), "'a' is used twice"),
        (lambda wf: wf.sleep("", 1), "1 to 128 bytes"),
        (lambda wf: asyncio.gather(wf.sleep("a", 1), wf.receive("b", Job)), "two waits at once"),
        (lambda wf: asyncio.gather(wf.sleep("a", 1), wf.step("b", slow)), "overlaps the step"),
        (lambda wf: asyncio.gather(wf.step("b", slow), wf.sleep("a", 1)), "overlaps the step"),
        (
            lambda wf: asyncio.gather(wf.once("b", lambda cx: slow("")), wf.sleep("a", 1)),
            "the once",
        ),
        (lambda wf: wf.step("a", lambda key: wf.sleep("b", 1)), "inside the step 'a'"),
        (lambda wf: wf.step("a", lambda key: wf.emit("b", Done())), "inside the step 'a'"),
        (lambda wf: wf.once("a", lambda cx: cx.step("b", slow)), "inside the once 'a'"),
        (lambda wf: wf.once("a", lambda cx: wf.sleep("b", 1)), "inside the once 'a'"),
        (lambda wf: wf.once("a", change_and_fail), "half done"),
        (lambda wf: wf.once("a", lambda cx: Decimal(1)), "returns="),
        (lambda wf: asyncio.gather(wf.step("a", slow), wf.once("b", increment)), "overlaps 'a'"),
        (lambda wf: wf.step("a", lambda: 1), "lambda key:"),
        (lambda wf: wf.step("a", 1), "lambda key:"),
        (lambda wf: wf.receive("a", Job, timeout=-1), "until="),
        (delete_and_change, "the same commit deletes"),
        (forgetting(lambda wf: wf.sleep("a", 1), "charge"), "never awaited"),
        (forgetting(lambda wf: wf.emit("a", Done()), ""), "never awaited"),
        (forgetting(lambda wf: wf.step("a", slow), "sleep"), "await wf.step"),
        (lambda wf: wf.receive("a", Other), "add Other to"),
        (lambda wf: wf.reply(Add(), 1), "wf.receive returned"),
        (lambda wf: wf.ask("a", "flows", Start()), "deadlock"),
        (lambda wf: wf.ask("a", "flows", Add()), "deadlock"),
        (lambda wf: wf.continue_as_new(Start(key="b")), "start type and key"),
        (lambda wf: asyncio.sleep(0, "x" * 70_000), "the limit is 65536"),
    ],
)
async def test_a_broken_rule_pauses_the_run_until_it_is_fixed(broken: Body, error: str) -> None:
    async def body(wf: Workflow[int]) -> object:
        with suppress(BaseException):
            return await broken(wf)
        return None

    key = FakeKey(body)
    assert re.match(
        f"step_failed: the run 'r1' of the workflow start.v1 .*{error}", await key.start()
    )
    while unawaited:
        unawaited.pop().close()
    key.body = script("once")
    await key.resume()
    assert key.replies == {"r1": [1]} and "charge" not in key.calls


@pytest.mark.parametrize(
    ("deployed", "error"),
    [
        (script("a sleep:other"), "the new sleep 'other', but .* wf.patched"),
        (script("a"), "its end, but .* wf.patched"),
        (script("a continue"), "continue_as_new, but .* wf.patched"),
        (script("a receive:sleep"), "recorded as `sleep`"),
        (script("once:a sleep"), "recorded as `step`"),
        (lambda wf: wf.step("a", slow, returns=int), "does not match its type"),
    ],
)
async def test_an_incompatible_deploy_pauses_the_run(deployed: Body, error: str) -> None:
    key = await started(script("a sleep b"))
    key.body = deployed
    assert re.match(f"step_failed: the run 'r1' .*{error}", await key.advance(DAY))
    key.body = script("new sleep b a")
    await key.resume()
    assert (key.calls, key.replies) == (["a", "new", "b"], {"r1": []})


async def test_a_replay_checks_inputs_and_inner_names() -> None:
    async def body(wf: Workflow[int]) -> None:
        for n in range(2):
            await wf.step(f"outer {n}", lambda key: wf.step("inner", slow), input=input)
            await wf.sleep(f"nap {n}", DAY)

    input = 1
    key = await started(body)
    assert "'inner' is used twice" in await key.advance(DAY)
    input = 2
    assert "different input" in await key.resume()


async def test_patched_is_false_only_where_a_run_has_passed() -> None:
    key = await started(script("sleep a b"))
    key.probe.fail("b", 1, None, None)
    assert (await key.advance(DAY)).startswith("retry")
    key.body = script("patched:1 sleep patched:2 a patched:3 b sleep:again")
    await key.advance(DAY)
    assert key.replies == {"r1": [False, False, True]}


async def test_unreached_steps_join_the_journal() -> None:
    key = FakeKey(script("a b"))
    key.probe.fail("b", 1, None, None)
    await key.start()
    key.body = script("sleep a")
    await key.advance(DAY)
    assert (key.calls, key.replies) == (["a", "b"], {"r1": []})


async def test_a_version_without_the_workflow_can_only_terminate_its_runs() -> None:
    async def other(event: Other, wf: Workflow) -> None: ...

    key = await started(script("sleep"))
    key.service = Service("flows")
    key.service.workflow(other)
    assert re.match("retry: .*no workflow function", await key.advance(DAY))
    await key.cancel(force=True)
    assert key.replies["r1"].startswith("cancelled")


@pytest.mark.parametrize(
    ("undo", "is_handled"), [("", False), ("uuid", False), ("undo", True), ("emit", True)]
)
@pytest.mark.parametrize("op", ["ship", "ask"])
async def test_only_a_handled_failure_fails_the_run(
    op: str, undo: str, is_handled: bool, caplog: pytest.LogCaptureFixture
) -> None:
    key = FakeKey(script(op, undo))
    key.refuse("ship")
    await key.start()
    if op == "ask":
        await key.answer(1, "failed", 3)
    assert [it.levelname for it in caplog.records] == ["ERROR"]
    if is_handled:
        assert key.replies["r1"].startswith("failed") and list(key.map("failed")) == [
            token_of("r1")
        ]
        assert len(key.acked("emit")) == (undo == "emit")
    else:
        assert key.last.startswith("step_failed")
        await key.cancel()
        assert key.replies["r1"].startswith("cancelled")


async def test_a_skipped_step_fails_the_run_instead_of_losing_its_timer() -> None:
    key = await started(script("sleep a"))
    key.probe.fail("a", 1, None, tidings.Skip("gone"))
    await key.advance(DAY)
    assert key.replies == {"r1": "failed: gone"}


@pytest.mark.parametrize("way", ["swallows", "omits", "skips"])
async def test_a_hook_cannot_lose_a_runs_timer(way: str) -> None:
    key = await started(script("sleep a"))
    key.probe.fail("a", 1, None, None)

    @key.service.around
    async def hook(cx: Cx, call_next: tidings.Next) -> None:
        if way == "skips":
            raise tidings.Skip
        if way == "swallows":
            with suppress(Exception):
                await call_next()

    assert (await key.advance(DAY)).startswith("retry" if way == "swallows" else "step_failed")


async def test_an_ask_takes_only_its_own_answers() -> None:
    async def body(wf: Workflow[int]) -> object:
        assert await wf.ask_all("none", "parts", list[Add]()) == []
        settled = await wf.ask_all_settled("some", "parts", [Add(), Add()])
        assert_type(settled, list[int | AskFailed])
        try:
            return assert_type(await wf.ask("one", "parts", Add(), timeout=5), int)
        except AskFailed as failed:
            results = [*settled, *failed.results]
        return [it if isinstance(it, int) else [it.outcome, it.outcome_unknown] for it in results]

    key = await started(body)
    await key.answer(0, 0, is_late=True)
    await key.answer(0, 0, context="another ask")
    await key.answer(7, "dead_letter")
    await key.answer("timeout")
    assert key.replies == {"r1": [7, ["dead_letter", False], ["timeout", True]]}
    assert [it["timeout_ms"] for it in key.acked("asks")] == [90 * DAY * 1000, 5000]


async def test_reordered_requests_never_get_each_others_replies() -> None:
    keys = ["x", "y"]

    async def body(wf: Workflow[int]) -> object:
        replies = await wf.ask_all("all", "parts", [Add(key=it) for it in keys])
        await asyncio.gather(wf.step("log", slow), wf.emit("emit", Done()))
        await wf.sleep("nap", 1)
        return dict(zip(keys, replies, strict=True))

    key = await started(body)
    for waking in (key.answer(1, 2), key.advance(1)):
        keys.reverse()
        assert re.match("step_failed: .*sort", await waking)
        keys.reverse()
        await key.resume()
    assert key.replies == {"r1": {"x": 1, "y": 2}}


async def test_starts_are_idempotent_for_a_day_and_otherwise_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store, "QUEUED_RUNS_MAX", 2)
    key = await started(script("once receive"))
    for id in ("r1", "r2", "r3", "r2"):
        assert await key.start(id) == "ack"
    assert (await key.start("r4")).startswith("dead_letter: 2 runs are already queued")
    for action in "xyz":
        await key.send(Job(action=action))
    assert key.replies == {"r1": [1, "x"], "r2": [2, "y"], "r3": [3, "z"]}
    assert len(key.acked("ticket_replies")) == 5
    await key.advance(DAY - 1)
    await key.start("r1")
    assert key.outcomes[-1]["reply"] == [1, "x"]
    await key.advance(1)
    await key.start("r1")
    assert key.outcomes[-1]["state"] == 4


async def test_unusable_starts_leave_the_open_run_alone() -> None:
    async def other(event: Other, wf: Workflow) -> None: ...

    key = await started(script("sleep"), if_running="skip")
    key.service.workflow(other)
    assert re.match("skip: .*'r1'", await key.send(Start()))
    await key.start("r2")
    assert re.match("failed: .*'r1'", key.replies["r2"])
    assert re.match("dead_letter: .*another ID", await key.send(Other(), "r1"))
    for kind in ("start.v1", "job.v1"):
        assert re.match("dead_letter: .*needs a key", await key.send(RawEvent("jobs", kind, {})))
        assert re.match(
            "dead_letter: cannot decode", await key.send(RawEvent("jobs", kind, 5, "a"))
        )
    await key.advance(DAY)
    assert key.replies["r1"] == []


async def test_many_callers_cannot_overflow_the_ack() -> None:
    async def body(wf: Workflow[int]) -> str:
        await wf.sleep("nap", 1)
        return "x" * 60_000

    key = await started(body)
    for _ in range(64):
        await key.start()
    assert key.replies["r1"].startswith("failed: 64 callers")
    await key.advance(1)
    assert ["reply" in it for it in key.acked("ticket_replies")] == [True] * 8 + [False] * 56


async def test_a_receive_takes_the_oldest_match_and_keeps_its_deadline() -> None:
    async def body(wf: Workflow[int]) -> object:
        await wf.sleep("nap", 10)
        first = await wf.receive("first", Job, where=lambda it: it.action != "x")
        second = await wf.receive("second", (Job, Add))
        never = await wf.receive("never", Job, timeout=10, where=lambda it: False)
        assert_type((first, second, never), tuple[Job, Job | Add, Job | None])
        return [first.action, second == Job(action="x"), never]

    key = await started(body)
    for action in "xyz":
        await key.send(Job(action=action))
    assert len(key.inputs) == 1
    await key.advance(15)
    await key.send(Job())
    await key.advance(5)
    assert key.replies == {"r1": ["y", True, None]} and not key.map("signals")


async def test_one_deadline_covers_a_loop_even_after_an_outage() -> None:
    async def body(wf: Workflow[int]) -> list[str]:
        end, bids = await wf.now("start") + timedelta(hours=1), list[str]()
        while bid := await wf.receive(f"bid {len(bids)}", Job, until=end):
            bids.append(bid.action)
        return bids

    key = await started(body)
    assert key.map("run")["run"]["tail"][0]["value"] == {"json": str(key.now_ms)}
    key.add(Job(action="5"))
    key.add(Job(action="6"))
    key.now_ms += 70 * 60_000
    await key.send(Job(action="99"))
    assert key.replies == {"r1": ["5", "6"]}


async def test_a_backlog_of_signals_drains_in_several_commits() -> None:
    key = await started(script("sleep " + " ".join(f"receive:{n}" for n in range(71))))
    for n in range(70):
        await key.send(Job(action=str(n)))
    await key.advance(DAY)
    assert len(key.inputs) == 4 and not key.replies
    await key.advance(DAY)
    assert key.replies == {"r1": [str(n) for n in range(70)]}


async def test_every_signal_request_gets_an_answer() -> None:
    async def body(wf: Workflow[int]) -> None:
        await wf.reply(await wf.receive("at once", Add), 1)
        later = await wf.receive("later", Add)
        await wf.receive("never", Add)
        await wf.sleep("nap", 1)
        await wf.reply(later, 2)

    key = await started(body)
    for id in "abcd":
        await key.send(Add(), id)
    assert key.replies == {"a": 1}
    await key.advance(1)
    await key.send(Add(), "e")
    assert key.replies["b"] == 2
    for id, text in [("c", "did not reply"), ("d", "without receiving"), ("e", "too late")]:
        assert re.match(f"failed: .*{text}", key.replies[id])


async def test_a_finished_runs_signals_never_reach_the_next_run() -> None:
    key = await started(script("receive:1 receive:2"))
    await key.start("r2")
    await key.send(Job(action="for r2"), workflowrun=token_of("r2"))
    for action in ("x", "y", "double click"):
        key.add(Job(action=action))
    await key.resume()
    assert (await key.send(Job(), workflowrun=token_of("r1"))).startswith("skip")
    await key.advance(DAY)
    assert key.replies == {"r1": ["x", "y"], "r2": ["for r2"]}
    await key.advance(30 * DAY)
    assert list(key.map("expiry").values()) == ["tombstone"]
    assert (await key.send(Job())).startswith("skip")
    await key.start("r3")
    await key.advance(2 * DAY)
    assert list(key.map("expiry").values()) == ["run"]
    await key.advance(91 * DAY)
    assert not (key.timers or key.map("expiry") or key.map("runs") or key.map("run"))


async def test_an_early_signal_waits_an_hour_for_its_run() -> None:
    key = FakeKey(script("sleep receive:1 receive:2"))
    await key.send(Add(), "question")
    for _ in range(6):
        await key.send(Job(action="x" * 200_000))
    await key.advance(HOUR - 1)
    await key.send(Job(action="kept"))
    await key.advance(1)
    assert len(key.acked("dead_letters")) == 7 and key.replies["question"].startswith("failed")
    await key.start()
    await key.send(RawEvent(TIMERS, "job.v1", {"action": "redriven"}, "a"))
    await key.advance(DAY)
    assert key.replies["r1"] == ["kept", "redriven"]


async def test_a_full_buffer_rejects_only_what_the_wait_does_not_take(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store, "SIGNALS_MAX", 1)
    key = await started(script("sleep:1 receive sleep:2"))
    large = Job(action="x" * 300_000)
    assert re.match("dead_letter: .*'r1'.* bytes", await key.send(large))
    await key.advance(DAY)
    assert await key.send(Add()) == "ack"
    assert re.match("dead_letter: .*'r1'.* full", await key.send(Add()))
    assert await key.send(large) == "ack" and key.map("run")["run"]["wait"]["name"] == "2"


@pytest.mark.parametrize("wait", ["sleep", "receive"])
async def test_a_cancellation_is_raised_once_at_the_open_wait(wait: str) -> None:
    key = await started(script(f"a {wait} b"))
    key.body = script(f"new a {wait} b", undo="undo sleep:grace mail")
    key.probe.must_crash = True
    for id in ("unknown", "r1", "r1"):
        await key.cancel(id)
    assert (key.calls, key.replies) == (["a", "new", "undo"], {})
    await key.advance(DAY)
    assert key.calls[3:] == ["mail"] and key.replies["r1"].startswith("cancelled")


@pytest.mark.parametrize("op", ["a", "sleep", "receive", "ask"])
async def test_a_cancellation_reaches_an_unhandled_start(op: str) -> None:
    key = FakeKey(script(f"uuid {op}", undo="undo"))
    key.add(Start(), "r1")
    await key.cancel()
    assert key.calls == ["uuid", "undo"] and not key.acked("asks")
    assert key.replies["r1"].startswith("cancelled")


async def test_an_endless_loop_cannot_swallow_its_cancellation() -> None:
    key = await started(script("sleep", undo="mail continue"))
    await key.cancel()
    assert key.calls == ["mail"] and key.replies["r1"].startswith("cancelled")


async def test_a_failed_compensation_is_not_a_clean_cancellation() -> None:
    async def body(wf: Workflow[int]) -> None:
        try:
            await script("sleep", undo="refund")(wf)
        finally:
            await wf.emit("alert", Done())

    key = await started(body)
    key.refuse("refund")
    await key.cancel()
    assert key.replies["r1"].startswith("failed: the step 'refund'")


async def test_a_compensation_is_shielded_until_its_next_sleep() -> None:
    key = FakeKey(script("ship", undo="ask refund sleep never"))
    key.refuse("ship")
    await key.start()
    await key.cancel()
    await key.answer(1, 2, 3)
    assert (key.calls, key.forwarded) == (["ship", "refund"], [])
    assert key.replies["r1"].startswith("cancelled")


async def test_a_siblings_failure_neither_hides_nor_delays_a_cancellation() -> None:
    async def body(wf: Workflow[int]) -> None:
        try:
            await asyncio.gather(wf.step("a", slow), wf.step("b", slow))
        except StepCancelled:
            raise
        except StepFailed:
            await script("sleep ask")(wf)

    key = FakeKey(body)
    key.refuse("a")
    key.probe.fail("b", 1, None, None)
    await key.start()
    await key.cancel()
    assert key.replies["r1"].startswith("cancelled: the run was cancelled at 'b'")
    key.refuse("a", "b")
    await key.start("r2")
    await key.advance(DAY)
    await key.cancel("r2")
    assert key.forwarded


@pytest.mark.parametrize(("answer", "place"), [("cancelled", "ask"), (2, "next")])
async def test_an_open_ask_forwards_a_cancellation_and_waits(answer: int | str, place: str) -> None:
    key = await started(script("ask next", undo="undo"))
    key.forwarding_error = tidings.Unavailable("no leader")
    assert (await key.cancel()).startswith("unavailable")
    key.forwarding_error = None
    await key.resume()
    token = dict(key.acked("asks")[0]["requests"][0]["headers"])["workflowparent"]
    assert [(it.key, it.parent) for it in key.forwarded] == [("x", token), ("y", token)]
    key.forwarding_error = tidings.Refused("not cancellable")
    assert await key.cancel() == "ack" and not key.calls
    await key.answer(1, answer, 3)
    assert key.calls == ["undo"] and re.match(f"cancelled: .*'{place}'", key.replies["r1"])


async def test_queued_and_terminated_runs_end_without_running_code() -> None:
    key = await started(script("sleep", undo="undo"))
    for n in range(30):
        await key.start(f"child {n}", workflowparent=token_of("parent"))
    await key.start("queued")
    await key.cancel("queued")
    assert list(key.replies) == ["queued"]
    await key.cancel("parent")
    await key.cancel(force=True)
    assert list(key.replies.values()) == ["cancelled: the run was cancelled"] * 32
    assert len(key.inputs) == 1 and not key.map("queue")


async def test_a_terminated_runs_timeline_shows_where_it_stopped() -> None:
    key = await started(script("sleep a b"))
    key.probe.fail("b", 1, None, None)
    await key.advance(DAY)
    await key.cancel(force=True)
    tail = key.map("runs")[token_of("r1")]["tail"]
    outcomes = [(it["name"], it["outcome"]) for it in tail]
    assert outcomes == [("sleep", "cancelled"), ("a", "succeeded"), ("b", "cancelled")]
    assert tail[-1]["outcome_unknown"]


async def test_large_values_are_stored_in_checkpoints_and_deleted_in_slices(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    texts = ["é" * 500_000, *(f"{n:05}" * 10_000 for n in range(30))]
    texts += [f'"""{n}' * 1_500 for n in range(30)]

    async def body(wf: Workflow[int]) -> bool:
        await wf.emit("emit", Done())
        results = [await wf.step(str(n), lambda key: it) for n, it in enumerate(texts)]  # noqa: B023
        await wf.sleep("nap", 1)
        return results == texts

    monkeypatch.setattr(store, "_DELETIONS_MAX", 20)
    key = FakeKey(body)
    await key.start(text="i" * 900_000)
    assert key.outcomes[0].keys() == {"token", "outcome", "maps"}
    await key.advance(1)
    assert key.replies == {"r1": True} and set(key.inputs) == {"i" * 900_000}
    assert (len(key.calls), len(key.acked("emit"))) == (len(texts), 1)
    key.outcomes.clear()
    await key.advance(DAY)
    assert len(key.outcomes) > 2 and not (key.map("journal") or key.map("runs"))


@pytest.mark.parametrize(
    ("module", "limit"), [(replay, "RECORDS_MAX"), (runner, "JOURNAL_BYTES_MAX")]
)
async def test_a_full_journal_advises_continue_as_new(
    module: object, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, limit, 50)
    key = FakeKey(script(" ".join(f"once:{n}" for n in range(60)) + " sleep"))
    assert re.match("step_failed: .*continue_as_new", await key.start())


async def test_continue_as_new_keeps_only_the_callers_and_signals() -> None:
    keys = set()

    async def body(wf: Workflow[int]) -> str:
        keys.add(await wf.step("large", lambda key: key * 1000))
        await wf.sleep("nap", 1)
        text = key.inputs[-1] + (await wf.receive("next", Job)).action
        if len(text) < 3:
            await wf.continue_as_new(Start(text=text))
        return f"{wf.run_id} {text}"

    key = FakeKey(body)
    await key.start()
    for action in "xyz":
        await key.send(Job(action=action))
    await key.advance(3)
    assert (key.replies, len(keys), len(key.map("journal"))) == ({"r1": "r1 xyz"}, 3, 1)


async def test_deleting_the_state_keeps_the_run() -> None:
    async def forget(event: Other, cx: Cx[int]) -> None:
        cx.delete_state()

    key = await started(script("once:1 sleep once:2"))
    key.service.on(forget)
    await key.send(Other())
    await key.advance(DAY)
    assert key.replies == {"r1": [1, 1]}


def test_a_plan_that_cannot_work_is_rejected() -> None:
    async def flow(event: Other, wf: Workflow) -> None: ...
    async def job(event: Job) -> None: ...
    async def batch(events: tidings.Batch[Other]) -> None: ...

    mistakes: dict[str, Callable[[Service[int]], object]] = {
        "broadcast": lambda _: Service("cache", broadcast=True).workflow(flow),
        "batch handlers": lambda service: service.on(batch),
        "job.v1 .* another handler": lambda service: service.on(topic="jobs.*")(job),
        "start.v1 .* another handler": lambda service: service.workflow(receives=[Start])(flow),
        "Done with a `key`": lambda service: service.workflow(receives=[Done])(flow),
        "same `retry`": lambda service: service.workflow(retry=tidings.Retry(attempts=2))(flow),
        "rename the timer": lambda service: service.timer("tidings.wake")(job),
        "rename the map": lambda _: tidings.Map("tidings.run", str, int),
    }
    for error, mistake in mistakes.items():
        with pytest.raises(PlanError, match=error):
            mistake(FakeKey(script("")).service)
    with pytest.raises(Fatal, match="reserved"):
        TestCx(state=0).cancel_timer("tidings.wake")


def test_shared_handlers_get_the_most_generous_options() -> None:
    async def flow(event: Other, wf: Workflow) -> None: ...

    service = FakeKey(script(""), timeout=90).service
    service.workflow(receives=[Job], priority="high", max_silence=70)(flow)
    plan: Any = service._plan.to_json()
    options = [(it["max_silence_ms"], it["priority"]) for it in plan["handlers"]]
    assert options == [(30_000, "normal"), *[(70_000, "high")] * 5]
    assert {it.timeout for it in service._plan.internal.values()} == {90}
    assert {it["on_max_attempts"] for it in plan["handlers"]} == {"pause_key"}
