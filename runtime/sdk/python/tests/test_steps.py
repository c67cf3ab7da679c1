"""What peers get wrong about steps, and the other rules of steps, with a fake and a real node."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date
from typing import Any, TypeVar, assert_type

import pytest
from fake_leases import leasing_to, problem
from pydantic import BaseModel, SecretStr
from support import Job, operate

import tidings
from tidings import Cx, Fatal, Service, StepFailed
from tidings.testing import TestNode

_Value = TypeVar("_Value")


class Charge(BaseModel):
    cents: int
    day: date = date(2026, 1, 2)


@dataclass
class World:
    """Handles one event until it is settled, and counts the calls of its steps."""

    is_real: bool
    calls: Counter[str] = field(default_factory=Counter)
    has_failed: bool = False
    is_unreached_reported: bool = False

    def fail_once(self) -> None:
        if not self.has_failed:
            self.has_failed = True
            raise ConnectionError("the first run fails")

    def gives(
        self, name: str, value: _Value, after: float = 0
    ) -> Callable[[str], Awaitable[_Value]]:
        async def call(key: str) -> Any:
            self.calls[name] += 1
            await asyncio.sleep(after)
            return value

        return call

    async def settle(self, handler: Callable[[Job, Cx], object]) -> str | None:
        """Returns the error of the dead letter."""
        service = Service("worker", retry=tidings.Retry(first=0.01, last=0.01, attempts=3))
        service.on(handler)
        if self.is_real:
            async with await TestNode.start(service) as node:
                await node.publish(Job())
                await node.advance(1)
                incidents = await operate(node, "GET", "/v1/incidents")
                self.is_unreached_reported = "steps_unreached" in str(incidents)
                return next((dead.error for dead in await node.dead_letters(service)), None)
        async with leasing_to(service) as leases:
            outcome = await leases.handle(Job())
            if outcome["outcome"] == "retry":
                outcome = await leases.handle(Job(), attempt=2)
        assert outcome["outcome"] != "retry", outcome
        self.is_unreached_reported = "unreached_steps" in outcome or "steps_unopened" in outcome
        error: str | None = outcome.get("error")
        return error


@pytest.fixture(params=["fake", "real"])
def world(request: pytest.FixtureRequest) -> World:
    return World(is_real=request.param == "real")


async def test_swapped_steps_keep_their_results(world: World) -> None:
    """Restate 1.8.1, DBOS 3.9.0 and Temporal's Python SDK 1.38.0 give Ann the receipt of Bob."""

    async def handle(job: Job, cx: Cx) -> None:
        for name in ("bob", "ann") if world.has_failed else ("ann", "bob"):
            assert await cx.step(name, world.gives(name, f"for {name}")) == f"for {name}"
        world.fail_once()

    assert await world.settle(handle) is None
    assert world.calls == {"ann": 1, "bob": 1} and not world.is_unreached_reported


async def test_another_input_makes_a_dead_letter(world: World) -> None:
    """Restate 1.8.1, DBOS 3.9.0 and Temporal's Python SDK 1.38.0 return the old result."""

    async def handle(job: Job, cx: Cx) -> None:
        with suppress(Exception):
            await cx.step("pay", world.gives("pay", 1), input="bob" if world.has_failed else "ann")
        world.fail_once()

    assert "different input" in str(await world.settle(handle))
    assert world.calls == {"pay": 1}


async def test_a_repeated_name_makes_a_dead_letter(world: World) -> None:
    """Restate 1.8.1, DBOS 3.9.0 and Temporal's Python SDK 1.38.0 go by the order of the calls."""

    async def handle(job: Job, cx: Cx) -> None:
        for name in ("pay", "pay", "ship"):
            with suppress(Exception):
                await cx.step(name, world.gives(name, 1))

    assert "'pay' is used twice" in str(await world.settle(handle))
    assert world.calls == {"pay": 1}


async def test_concurrent_branches_keep_their_results(world: World) -> None:
    """DBOS 3.9.0 swapped them in 2 of 4 recoveries, and Restate's Python SDK 1.5.5 in 1 of 1."""

    async def handle(job: Job, cx: Cx) -> None:
        async def branch(name: str, is_slow: bool) -> str:
            await asyncio.sleep(0.02 * is_slow)
            first = await cx.step(f"{name}1", world.gives(f"{name}1", name))
            return first + await cx.step(f"{name}2", world.gives(f"{name}2", name.upper()))

        branches = branch("a", world.has_failed), branch("b", not world.has_failed)
        assert list(await asyncio.gather(*branches)) == ["aA", "bB"]
        world.fail_once()

    assert await world.settle(handle) is None
    assert world.calls == {"a1": 1, "a2": 1, "b1": 1, "b2": 1}


async def test_a_race_keeps_its_winner(world: World) -> None:
    """DBOS 3.9.0 chose another winner on recovery."""
    winners = []

    async def handle(job: Job, cx: Cx) -> None:
        async def race(key: str) -> str:
            slow = "rail" if world.has_failed else "road"
            steps = [cx.step(it, world.gives(it, it, 60 * (it == slow))) for it in ("rail", "road")]
            tasks = map(asyncio.create_task, steps)
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return done.pop().result()

        winners.append(await cx.step("race", race))
        world.fail_once()

    assert await world.settle(handle) is None
    assert winners == ["rail", "rail"] and not world.is_unreached_reported


async def test_an_inner_step_of_an_earlier_attempt_is_not_reported() -> None:
    service = Service("worker")

    @service.on
    async def handle(job: Job, cx: Cx) -> None:
        await cx.step("outer", lambda key: None)

    async with leasing_to(service) as leases:
        for attempt, name in enumerate(["inner", "outer"], 1):
            times = {"started_ms": 10 * attempt, "duration_ms": 1}
            leases.steps[0][name] = {"name": name, "result": None, "attempt": attempt} | times
        outcome = await leases.handle(Job(), attempt=3)
    assert outcome["outcome"] == "ack" and "unreached_steps" not in outcome


async def test_an_outer_step_records_no_fallback_for_a_refusal() -> None:
    service = Service("worker")

    @service.on
    async def handle(job: Job, cx: Cx) -> None:
        async def outer(key: str) -> str:
            leases.faults["steps"] = problem(507)
            with suppress(Exception):
                await cx.step("inner", lambda key: "real")
            leases.faults.clear()
            return "fallback"

        await cx.step("outer", outer)

    async with leasing_to(service) as leases:
        assert (await leases.handle(Job()))["outcome"] == "no_capacity"
    assert not leases.steps[0]


@pytest.mark.parametrize("later_names", [["new"], []])
async def test_a_renamed_or_removed_step_is_reported(world: World, later_names: list[str]) -> None:
    """Restate 1.8.1 retries with error 570, and DBOS 3.9.0 fails for good."""

    async def handle(job: Job, cx: Cx) -> None:
        for name in later_names if world.has_failed else ["old"]:
            await cx.step(name, world.gives(name, 1))
        world.fail_once()

    assert await world.settle(handle) is None
    assert list(world.calls) == ["old", *later_names] and world.is_unreached_reported


@pytest.mark.parametrize("result", [object(), float("nan"), SecretStr("s"), "x" * 2**20], ids=type)
async def test_a_result_without_json_makes_a_dead_letter(world: World, result: object) -> None:
    """Restate 1.8.1 repeats the effect despite `maxRetryAttempts: 1`, DBOS 3.9.0 on recovery."""

    async def handle(job: Job, cx: Cx) -> None:
        with suppress(Exception):
            await cx.step("pay", world.gives("pay", result))

    assert "took effect" in str(await world.settle(handle))
    assert world.calls == {"pay": 1}


async def test_the_first_run_gets_the_decoded_result(world: World) -> None:
    """Restate 1.8.1 also returns the decoded copy on the first run."""
    seen: list[object] = []

    async def do_nothing() -> object:
        return None

    async def charge(key: str) -> Charge:
        return Charge(cents=5)

    async def handle(job: Job, cx: Cx) -> None:
        plain = await cx.step("plain", world.gives("plain", [1, "2026-01-02"]))
        annotated = assert_type(await cx.step("annotated", charge), Charge)
        named = await cx.step("named", world.gives("named", {"cents": 5}), returns=Charge)
        assert_type(await cx.step("lambda", lambda key: asyncio.sleep(0, "text")), str)
        assert await cx.step("not async", lambda key: Charge(cents=1), returns=Charge)
        nothing: object = await cx.step("nothing", lambda key: do_nothing())
        seen.append([plain, annotated, assert_type(named, Charge), nothing])
        world.fail_once()

    assert await world.settle(handle) is None
    assert seen == [[[1, "2026-01-02"], Charge(cents=5), Charge(cents=5), None]] * 2


async def test_a_final_failure_is_the_same_in_each_run(world: World) -> None:
    """DBOS 3.9.0 replayed a custom exception as `TypeError`, and took another branch."""
    seen = []

    class Declined(Fatal):
        pass

    async def decline(key: str) -> None:
        world.calls["pay"] += 1
        raise Declined("no funds")

    async def handle(job: Job, cx: Cx) -> None:
        try:
            await cx.step("pay", decline)
        except StepFailed as failed:
            seen.append((type(failed), failed.name, failed.text))
            world.fail_once()
            raise

    assert await world.settle(handle) == "the step 'pay' failed: no funds"
    assert seen == [(StepFailed, "pay", "no funds")] * 2 and world.calls == {"pay": 1}


async def test_a_repeated_call_has_the_same_key(world: World) -> None:
    """After a crash before the record, Restate 1.8.1 also runs the step again."""
    keys = []

    def call(key: str) -> Charge:
        keys.append(key)
        world.fail_once()
        return Charge(cents=5)

    def handle(job: Job, cx: Cx) -> None:
        assert cx.step("pay", call) == Charge(cents=5)
        cx.step("ship", call)

    assert await world.settle(handle) is None
    assert len(keys) == 3 and keys[0] == keys[1] != keys[2]


async def test_a_forgotten_await_makes_a_dead_letter(world: World) -> None:
    steps = []

    async def handle(job: Job, cx: Cx) -> None:
        steps.append(cx.step("pay", world.gives("pay", 1)))

    assert "write `await cx.step" in str(await world.settle(handle))
    steps[0].close()


async def test_a_def_handler_can_have_steps_in_threads_and_event_loops(world: World) -> None:
    def handle(job: Job, cx: Cx) -> None:
        async def both() -> list[int]:
            in_thread = asyncio.to_thread(lambda: cx.step("a", lambda key: 1))
            return list(await asyncio.gather(in_thread, cx.step("b", world.gives("b", 2))))

        assert asyncio.run(both()) == [1, 2]
        world.fail_once()

    assert await world.settle(handle) is None
    assert world.calls == {"b": 1}


async def test_a_step_that_hides_the_refusal_of_an_inner_step_is_not_recorded() -> None:
    """Otherwise each redrive would get its makeshift."""
    service, recorded = Service("worker"), []

    @service.on
    async def handle(job: Job, cx: Cx) -> None:
        async def quote(key: str) -> int:
            with suppress(Fatal):
                return await cx.step("", World(is_real=False).gives("inner", 7))
            return 0

        recorded.append(await cx.step("quote", quote))

    async with leasing_to(service) as leases:
        assert (await leases.handle(Job()))["outcome"] == "unstorable"
    assert recorded == []


async def test_a_lambda_with_returns_has_that_type(world: World) -> None:
    async def charge(cents: int) -> Charge:
        return Charge(cents=cents)

    async def handle(job: Job, cx: Cx) -> None:
        charged = await cx.step("awaited", lambda key: charge(5), returns=Charge)
        assert assert_type(charged, Charge) == Charge(cents=5)

    assert await world.settle(handle) is None


@pytest.mark.parametrize("transport", ["auto", "http"])
async def test_the_largest_results_are_replayed(
    transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIDINGS_CLIENT__TRANSPORT", transport)
    world = World(is_real=True)

    async def handle(job: Job, cx: Cx) -> None:
        for name in "äöü":
            largest = name * (2**19 - 1)
            is_intact = await cx.step(name, world.gives(name, largest)) == largest
            assert is_intact
        world.fail_once()

    assert await world.settle(handle) is None
    assert world.has_failed and world.calls == Counter("äöü")
