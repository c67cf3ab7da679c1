"""How a workflow replays, with scripted activations instead of a node."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any, assert_type

import pytest
from fake_key import DAY, Body, FakeKey, Start
from fake_leases import fake_leases, leasing_to, problem
from support import Add, Done, Job

import tidings
from tidings import (
    AskFailed,
    Cx,
    Fatal,
    PlanError,
    Service,
    StepCancelled,
    StepFailed,
    Workflow,
)
from tidings._protocol import token_of
from tidings._workflow import replay, steps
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
        "deprecated": lambda: wf.deprecate_patch(name),
        "added": lambda: wf.step(name, slow, added=True),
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
    assert (key.calls, len(key.emitted)) == (["a"], 1)
    await key.advance(DAY)
    await key.send(Job(action="go"))
    await key.answer(4, 5, 6)
    assert key.results == {"r1": [1, 2, "go", [4, 5, 6]]}
    assert (key.calls, len(key.emitted), len(key.asks)) == (["a", "b", "c"], 1, 1)
    assert key.n_activations == (4 * 2 + 3 if must_crash else 4)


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
    assert key.turns[0]["wait"] == {"name": "noon", "kind": "sleep", "until_ms": 10**12 + 60_000}
    await key.advance(60)
    assert seen[0] == seen[1]
    assert seen[0][:4] == (token_of("flows\na\nr1\nkey"), Decimal("1.10"), 1 << 70, Job())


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
    assert not (key.calls or key.emitted or key.results or "state" in key.outcomes[0])
    await key.advance(DAY)
    assert (key.calls, len(key.emitted), key.results) == (["close"], 1, {"r1": "done"})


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
            lambda wf: asyncio.gather(
                wf.once("b", lambda cx: asyncio.sleep(0.05)), wf.sleep("a", 1)
            ),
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
        (lambda wf: wf.sleep("a", 1) and wf.step("charge", slow), "never awaited"),
        (forgetting(lambda wf: wf.sleep("a", 1), ""), "never awaited"),
        (lambda wf: wf.select("a", {}), "no branches"),
        (lambda wf: wf.join(asyncio.get_running_loop().create_future()), "child workflow"),
        (lambda wf: wf.join(*(wf.sleep(str(n), 1) for n in range(65))), "up to 64"),
        (forgetting(lambda wf: wf.emit("a", Done()), ""), "never awaited"),
        (forgetting(lambda wf: wf.step("a", slow), "sleep"), "await wf.step"),
        (lambda wf: wf.receive("a", Other), "add Other to"),
        (lambda wf: wf.reply(Add(), 1), "wf.receive returned"),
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
    assert key.results == {"r1": [1]} and "charge" not in key.calls


@pytest.mark.parametrize(
    ("deployed", "error"),
    [
        (script("a sleep:other"), "the new sleep 'other' .* the open sleep 'sleep'.* `patched`"),
        (script("a"), "would end, but .* `patched`"),
        (script("a continue"), "continue as new, but .* `patched`"),
        (script("renamed sleep"), "new step 'renamed' .* recorded step 'a'.*`added=True`"),
        (script("a emit sleep"), "'emit' would run, but .* the open sleep"),
        (script("a receive:sleep"), "recorded as `sleep`"),
        (script("once:a sleep"), "recorded as `step`"),
        (lambda wf: wf.step("a", slow, returns=int), "does not match its type"),
    ],
)
async def test_an_incompatible_deploy_pauses_the_run(deployed: Body, error: str) -> None:
    key = await started(script("a sleep b"))
    key.body = deployed
    assert re.match(f"diverged: the run 'r1' .*{error}", await key.advance(DAY))
    key.body = script("added:new sleep b a")
    await key.resume()
    assert (key.calls, key.results) == (["a", "new", "b"], {"r1": []})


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
    key.body = script("patched:1 sleep patched:2 a patched:3 b patched:4 sleep:again")
    await key.advance(DAY)
    assert key.results == {"r1": [False, False, False, True]}


@pytest.mark.parametrize(
    ("first", "then", "outcome"),
    [
        ("patched:p", "deprecated:p", "ack"),
        ("deprecated:p", "", "ack"),
        ("deprecated:p", "patched:p", "ack"),
        ("patched:p", "", "diverged: .* the recorded patch 'p'"),
        ("patched:p new", "old", "diverged: .* the recorded patch 'p'; deploy code"),
        ("", "deprecated:p", "diverged: .* takes its old branch"),
    ],
)
async def test_a_patch_is_retired_in_two_deploys(first: str, then: str, outcome: str) -> None:
    key = await started(script(f"{first} sleep"))
    key.body = script(f"{then} sleep")
    assert re.match(outcome, await key.advance(DAY))


async def test_a_run_in_the_old_branch_rejects_a_deprecated_patch() -> None:
    key = await started(script("sleep:1"))
    key.body = script("patched:p sleep:1 sleep:2")
    await key.advance(DAY)
    key.body = script("deprecated:p sleep:1 sleep:2")
    assert re.match("diverged: .* takes its old branch", await key.advance(DAY))


@pytest.mark.parametrize(
    ("deployed", "calls"), [("x b c", ""), ("a b x c", ""), ("b c x", "cx"), ("b a c", "c")]
)
async def test_a_new_step_waits_for_the_steps_of_a_failed_attempt(
    deployed: str, calls: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steps, "_REACH_TIME", 0.01)
    key = FakeKey(script("a b y c"))
    key.probe.fail("c", 1, None, None)
    await key.start()
    key.body = script(deployed)
    assert (await key.resume()).startswith("ack" if calls else "diverged")
    assert key.calls == sorted([*"abyc", *calls], key="abycx".index)


async def test_a_renamed_winner_does_not_lose_its_race(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "_REACH_TIME", 0.01)
    fast = "a"

    async def body(wf: Workflow[int]) -> None:
        racers = [
            wf.step(fast, lambda key: "a"),
            wf.step("b", lambda key: asyncio.sleep(0.05, "b")),
        ]
        tasks = [asyncio.create_task(racer) for racer in racers]
        await wf.step(f"book {await next(asyncio.as_completed(tasks))}", slow)
        await asyncio.gather(*tasks)
        raise ConnectionError

    key = FakeKey(body)
    await key.start()
    fast = "renamed"
    assert re.match("diverged: .*'renamed'", await key.resume())
    assert key.calls == ["a", "b", "book a"]


async def test_an_added_steps_inner_steps_never_pause_a_retry() -> None:
    async def body(wf: Workflow[int]) -> None:
        await wf.step("outer", lambda key: wf.step("inner", slow), added=True)
        if key.n_activations == 1:
            raise ConnectionError
        await wf.step("next", slow)

    key = FakeKey(body)
    await key.start()
    assert await key.resume() == "ack"


async def test_an_abandoned_steps_inner_steps_never_pause_a_retry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(steps, "_REACH_TIME", 0.01)

    async def outer(wf: Workflow[int]) -> None:
        await wf.step("inner", slow)
        await asyncio.sleep(60)

    async def body(wf: Workflow[int]) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(wf.step("outer", lambda key: outer(wf)), 0.1)
        await wf.uuid("id")
        if key.n_activations == 1:
            raise ConnectionError
        await wf.step("late", slow)

    key = FakeKey(body)
    await key.start()
    assert (await key.resume(), key.calls) == ("ack", ["outer", "inner", "id", "late"])


async def test_a_step_that_a_failure_held_back_never_pauses_a_retry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(steps, "_REACH_TIME", 0.01)

    async def outer(wf: Workflow[int]) -> None:
        await asyncio.sleep(0.2)
        await wf.step("inner", slow)

    async def branch(wf: Workflow[int]) -> None:
        await wf.step("first", lambda key: asyncio.sleep(0.05))
        await wf.step("second", slow)

    async def body(wf: Workflow[int]) -> None:
        flaky, nested = wf.step("flaky", slow), wf.step("outer", lambda key: outer(wf))
        await asyncio.gather(nested, branch(wf), flaky)

    key = FakeKey(body)
    key.probe.fail("flaky", 1, None, None)
    assert (await key.start()).startswith("retry") and "second" not in key.calls
    assert (await key.resume(), key.calls.count("second")) == ("ack", 1)


async def test_an_async_once_finishes_before_the_steps_beside_it() -> None:
    orders: list[list[str]] = []

    async def body(wf: Workflow[int]) -> None:
        once = wf.once("once", lambda cx: asyncio.sleep(0.05, "once"))
        tasks = [*map(asyncio.create_task, [once, wf.step("step", lambda key: "step")])]
        orders.append([await finished for finished in asyncio.as_completed(tasks)])
        await wf.sleep("nap", 1)

    key = FakeKey(body)
    key.probe.must_crash = True
    await key.start()
    await key.advance(1)
    assert key.results and all(order == ["once", "step"] for order in orders)


async def test_a_select_of_steps_returns_in_the_finish_order() -> None:
    orders: list[list[object]] = []

    async def slow_to_stop(key: str) -> None:
        try:
            await asyncio.sleep(60)
        finally:
            await asyncio.sleep(0.3)

    async def body(wf: Workflow[int]) -> None:
        race = wf.select("race", {"a": wf.step("a", slow), "b": wf.step("b", slow_to_stop)})
        other = wf.step("other", lambda key: asyncio.sleep(0.1))
        tasks = [asyncio.create_task(race), asyncio.create_task(other)]
        orders.append([await finished for finished in asyncio.as_completed(tasks)])
        await wf.sleep("nap", 1)

    key = await started(body)
    await key.advance(1)
    assert key.results and orders == [[tidings.Selected("a", None), None]] * 2


@pytest.mark.parametrize("way", ["join", "select"])
async def test_a_join_or_select_of_only_steps_can_be_dropped(way: str) -> None:
    async def body(wf: Workflow[int]) -> None:
        a, b = (wf.step(name, lambda key: asyncio.sleep(60)) for name in "ab")
        both = wf.join(a, b) if way == "join" else wf.select("race", {"a": a, "b": b})
        try:
            await asyncio.wait_for(both, 0.1)
        except TimeoutError:
            await script("late sleep")(wf)

    key = await started(body)
    await key.advance(DAY)
    assert (key.calls, key.results) == (["a", "b", "late"], {"r1": None})


async def test_a_losers_failure_never_crosses_a_replayed_wait() -> None:
    orders: list[list[str]] = []

    async def body(wf: Workflow[int]) -> None:
        async def branch(name: str) -> None:
            with suppress(StepFailed):
                await wf.step(name, slow)
            order.append(name)

        order: list[str] = []
        racers = [asyncio.create_task(branch(name)) for name in ("loser", "winner")]
        await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
        await wf.sleep("first", 1)
        await branch("next")
        orders.append(order.copy())
        await wf.sleep("second", 1)

    key = FakeKey(body)
    key.refuse("loser")
    await key.start()
    await key.advance(2)
    assert key.results and orders == [["winner", "loser", "next"]] * 2


async def test_a_wait_never_skips_a_siblings_compensation() -> None:
    async def body(wf: Workflow[int]) -> None:
        with suppress(StepFailed):
            await asyncio.gather(script("a", undo="undo:x")(wf), script("b", undo="undo:y")(wf))
        await wf.sleep("nap", 1)

    key = FakeKey(body)
    key.refuse("a", "b")
    await key.start()
    await key.advance(1)
    assert (key.calls, key.results) == (["a", "b", "x", "y"], {"r1": None})


async def test_a_handle_can_be_the_coroutine_of_several_tasks() -> None:
    async def body(wf: Workflow[int]) -> object:
        ask = wf.ask("one", "parts", Add())
        return [await asyncio.create_task(ask), await asyncio.create_task(ask)]

    key = await started(body)
    await key.answer(7)
    assert key.results == {"r1": [7, 7]}


async def test_each_once_counts_its_events() -> None:
    def emit_two(cx: Cx[int]) -> None:
        cx.emit(Done())
        cx.emit(Done())

    async def body(wf: Workflow[int]) -> None:
        await wf.once("two", emit_two)
        await script("a once emit")(wf)

    [turn] = (await started(body)).turns
    counts = [(record["name"], record.get("n_emitted")) for record in turn["records"]]
    assert counts == [("two", 2), ("a", None), ("once", None), ("emit", 1)]


async def test_a_thousand_steps_need_a_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tidings._steps._STEPS_MAX", 2)
    assert re.match("step_failed: .*add a wait", await FakeKey(script("a b c")).start())


async def test_unreached_steps_join_the_journal() -> None:
    key = FakeKey(script("a b"))
    key.probe.fail("b", 1, None, None)
    await key.start()
    key.body = script("sleep a")
    await key.advance(DAY)
    assert (key.calls, key.results) == (["a", "b"], {"r1": []})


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
        assert key.results["r1"].startswith("failed")
        assert len(key.emitted) == (undo == "emit")
    else:
        assert key.last.startswith("step_failed")
        await key.cancel()
        assert key.results["r1"].startswith("cancelled")


async def test_a_skipped_step_fails_the_run_instead_of_losing_its_timer() -> None:
    key = await started(script("sleep a"))
    key.probe.fail("a", 1, None, tidings.Skip("gone"))
    await key.advance(DAY)
    assert key.results == {"r1": "failed: gone"}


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


async def test_an_ask_returns_replies_and_failures() -> None:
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
    await key.answer(7, "dead_letter")
    await key.answer("timeout")
    assert key.results == {"r1": [7, ["dead_letter", False], ["timeout", True]]}
    assert [it["timeout_ms"] for it in key.asks] == [90 * DAY * 1000, 5000]


@pytest.mark.parametrize("is_selected", [False, True])
async def test_an_ask_that_is_cancelled_before_it_began_is_never_sent(is_selected: bool) -> None:
    async def body(wf: Workflow[int]) -> object:
        ask = wf.ask("one", "parts", Add())
        if is_selected:
            with suppress(StepCancelled):
                await wf.select("race", {"ask": ask, "nap": wf.sleep("nap", 1)})
        await ask.cancel()
        await wf.sleep("pause", 1)
        try:
            return await ask
        except AskFailed as failed:
            return failed.outcome

    key = FakeKey(body)
    key.is_cancelling = is_selected
    await key.start()
    await key.advance(1)
    assert (key.asks, key.results) == ([], {"r1": "cancelled"})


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
        assert re.match("diverged: .*sort", await waking)
        keys.reverse()
        await key.resume()
    assert key.results == {"r1": {"x": 1, "y": 2}}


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
    assert key.n_activations == 1
    await key.advance(15)
    await key.send(Job())
    await key.advance(5)
    assert key.results == {"r1": ["y", True, None]}


async def test_one_deadline_covers_a_loop_even_after_an_outage() -> None:
    async def body(wf: Workflow[int]) -> list[str]:
        end, bids = await wf.now("start") + timedelta(hours=1), list[str]()
        while bid := await wf.receive(f"bid {len(bids)}", Job, until=end):
            bids.append(bid.action)
        return bids

    key = await started(body)
    assert key.turns[0]["steps"][0]["result"] == key.now_ms
    await key.send(Job(action="5"))
    await key.send(Job(action="6"))
    key.now_ms += 70 * 60_000
    await key.send(Job(action="99"))
    await key.resume()
    assert key.results == {"r1": ["5", "6"]}


async def test_a_backlog_of_signals_drains_in_several_commits() -> None:
    key = await started(script("sleep " + " ".join(f"receive:{n}" for n in range(71))))
    for n in range(70):
        await key.send(Job(action=str(n)))
    await key.advance(DAY)
    assert [len(turn.get("records", ())) for turn in key.turns] == [0, 32, 32, 6]
    assert [turn["wait"].get("ready") for turn in key.turns] == [None, True, True, None]
    await key.advance(DAY)
    assert key.results == {"r1": [str(n) for n in range(70)]}


@pytest.mark.parametrize("wait", ["sleep", "receive"])
async def test_a_cancellation_is_raised_once_at_the_open_wait(wait: str) -> None:
    key = await started(script(f"a {wait} b"))
    key.body = script(f"added:new a {wait} b", undo="undo sleep:grace mail")
    key.probe.must_crash = True
    await key.cancel()
    assert (key.calls, key.results) == (["a", "new", "undo"], {})
    await key.advance(DAY)
    assert key.calls[3:] == ["mail"] and key.results["r1"].startswith("cancelled")


@pytest.mark.parametrize("op", ["a", "sleep", "receive", "ask"])
async def test_a_cancellation_reaches_an_unhandled_start(op: str) -> None:
    key = FakeKey(script(f"uuid {op}", undo="undo"))
    key.is_cancelling = True
    await key.start()
    assert key.calls == ["uuid", "undo"] and not key.asks
    assert key.results["r1"].startswith("cancelled")


async def test_a_replayed_cancellation_decides_how_the_run_ends() -> None:
    async def body(wf: Workflow[int]) -> None:
        with suppress(StepCancelled):
            await wf.sleep("nap", DAY)
        await wf.sleep("grace", DAY)
        raise Fatal("gave up")

    key = await started(body)
    await key.cancel()
    assert not key.is_cancelling
    await key.advance(DAY)
    assert key.results == {"r1": "cancelled: gave up"}


async def test_a_failed_compensation_is_not_a_clean_cancellation() -> None:
    async def body(wf: Workflow[int]) -> None:
        try:
            await script("sleep", undo="refund")(wf)
        finally:
            await wf.emit("alert", Done())

    key = await started(body)
    key.refuse("refund")
    await key.cancel()
    assert key.results["r1"].startswith("failed: the step 'refund'")


async def test_a_compensation_is_shielded_until_its_next_sleep() -> None:
    key = FakeKey(script("ship", undo="ask refund sleep never"))
    key.refuse("ship")
    await key.start()
    await key.cancel()
    await key.answer(1, 2, 3)
    assert key.calls == ["ship", "refund"] and "cancel_requests" not in key.turns[1]["wait"]
    assert key.results["r1"].startswith("cancelled")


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
    assert key.results["r1"].startswith("cancelled: the run was cancelled at 'b'")
    key.refuse("a", "b")
    await key.start("r2")
    await key.advance(DAY)
    await key.cancel()
    assert key.turns[-1]["wait"]["cancel_requests"]


@pytest.mark.parametrize(("answer", "place"), [("cancelled", "ask"), (2, "next")])
async def test_an_open_ask_forwards_a_cancellation_and_waits(answer: int | str, place: str) -> None:
    key = await started(script("ask next", undo="undo"))
    assert await key.cancel() == "ack" and not key.calls
    wait = key.turns[-1]["wait"]
    assert (wait["keys"], wait["cancel_requests"], len(key.asks)) == (["x", "y", "x"], True, 1)
    await key.answer(1, answer, 3)
    assert key.calls == ["undo"] and re.match(f"cancelled: .*'{place}'", key.results["r1"])


async def test_a_full_journal_advises_continue_as_new(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replay, "_RECORDS_MAX", 50)
    key = FakeKey(script(" ".join(f"once:{n}" for n in range(60)) + " sleep"))
    assert re.match("step_failed: .*continue_as_new", await key.start())


@pytest.mark.parametrize(("n_bytes", "copied"), [(30_000, ["a", "b"]), (40_000, [])])
async def test_a_turn_copies_all_steps_or_none(n_bytes: int, copied: list[str]) -> None:
    async def body(wf: Workflow[int]) -> None:
        for name in "ab":
            await wf.step(name, lambda key: "x" * n_bytes)

    [turn] = (await started(body)).turns
    assert [step["name"] for step in turn.get("steps", ())] == copied
    assert turn["records"] == [{"name": "a", "kind": "step"}, {"name": "b", "kind": "step"}]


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
        "keep_for is 599": lambda service: service.workflow(keep_for=599)(flow),
        "keep_failed_for .* 365 days": lambda service: service.workflow(keep_failed_for=366 * DAY),
        "rename the timer": lambda service: service.timer("tidings.wake")(job),
        "rename the map": lambda _: tidings.Map("tidings.run", str, int),
    }
    for error, mistake in mistakes.items():
        with pytest.raises(PlanError, match=error):
            mistake(FakeKey(script("")).service)
    with pytest.raises(Fatal, match="reserved"):
        TestCx(state=0).cancel_timer("tidings.wake")


def test_a_plan_lists_only_starts_and_a_woken_run_gets_the_longest_timeout() -> None:
    async def flow(event: Other, wf: Workflow) -> None: ...

    service = FakeKey(script(""), timeout=90).service
    service.workflow(receives=[Job], if_running="skip", keep_for=timedelta(days=3))(flow)
    plan: Any = service._plan.to_json()
    assert [handler["type"] for handler in plan["handlers"]] == ["start.v1", "other.v1"]
    assert plan["handlers"][1]["workflow"] == {
        "receives": [{"topic": "jobs", "type": "job.v1"}],
        "skip_if_running": True,
        "keep_for_ms": 3 * DAY * 1000,
        "keep_failed_for_ms": None,
    }
    woken = [service._plan.wake_handler, service._plan.find("jobs", "job.v1")]
    assert [handler and handler.timeout for handler in woken] == [90, 90]


@pytest.mark.parametrize(
    "detail",
    [
        "a plan with a workflow needs a handler for tidings.workflow.timer.v1",
        "unknown field `keep_for_ms`, expected `receives`",
    ],
)
async def test_a_node_without_the_engine_must_be_upgraded_first(detail: str) -> None:
    async with fake_leases() as leases:
        leases.faults["lease"] = 422, {"code": "T0203", "detail": detail, "retry": "never"}
        serving = tidings.serve(FakeKey(script("")).service, server=leases.node.url)
        with pytest.raises(PlanError, match="upgrade the nodes first"):
            await asyncio.wait_for(serving, 30)


async def test_a_page_that_cannot_be_read_uses_no_attempt_and_runs_no_code() -> None:
    key = FakeKey(script("a"))
    activation = {"run": "r1", "workflow": "start.v1", "input": {}, "key_prefix": "p"}
    pages = {"records": [], "next_records": "r0.0", "signals": []}
    async with leasing_to(key.service) as leases:
        leases.faults["activation"] = problem(410)
        outcome = await leases.handle(Start(), state={"version": 1}, activation=activation | pages)
    assert (outcome["outcome"], key.n_activations) == ("unavailable", 0)
