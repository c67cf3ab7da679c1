"""Concurrent steps, timers, select and join, on a real node."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, assert_type

import pytest
from fake_key import DAY, Body, Start
from support import Add, Done, Job, until
from test_workflows import Ship, flows, result_of

import tidings
from tidings import BlockingWorkflow, Cx, Service, Workflow
from tidings._step_log import LeasedStepLog
from tidings.testing import StartNode, TestNode


class Calls(list[str]):
    def of(self, name: str, after: float = 0) -> Callable[[str], Awaitable[str]]:
        async def call(key: str) -> str:
            self.append(name)
            await asyncio.sleep(after)
            return name

        return call

    def step(self, wf: Workflow[int], name: str, after: float = 0) -> Any:
        return wf.step(name, self.of(name, after))


@asynccontextmanager
async def serving(node: TestNode, service: Service[Any]) -> AsyncIterator[None]:
    """Unlike a test node's own instances, this one has no probe on its steps."""
    async with tidings.Instance(service, server=node.url) as instance:
        await instance.wait_until_ready()
        yield


async def finish(tidings_node: StartNode, body: Body, **options: Any) -> Any:
    node = await tidings_node()
    async with serving(node, flows(body, **options)):
        await node.start_workflow("flows", Start(), id="r1")
        await node.advance(60)
        return await result_of(node, "r1")


def parcels(calls: list[str]) -> Service:
    service = Service("parcels")

    @service.workflow
    async def ship(request: Ship, wf: Workflow) -> int:
        try:
            await wf.sleep("transit", int(request.key))
        except tidings.StepCancelled:
            await wf.sleep("turn back", 5)
            await wf.step("unload", lambda key: calls.append("unload"))
            raise
        await wf.step("deliver", lambda key: calls.append("deliver"))
        return int(request.key)

    return service


async def test_a_last_step_survives_a_failed_read_in_a_hook(tidings_node: StartNode) -> None:
    calls, node = Calls(), await tidings_node()
    service, errors = flows(lambda wf: calls.step(wf, "charge")), [tidings.Unavailable("outage")]

    @service.around
    async def read(cx: Cx, call_next: tidings.Next) -> None:
        await call_next()
        with suppress(tidings.Unavailable), cx._reading():
            if errors:
                raise errors.pop()

    async with serving(node, service):
        await node.start_workflow("flows", Start(), id="r1")
        await node.advance(60)
        assert (await result_of(node, "r1"), calls, errors) == ("charge", ["charge"], [])


async def test_a_replay_keeps_the_finish_order(tidings_node: StartNode) -> None:
    calls = Calls()

    async def body(wf: Workflow[int]) -> list[str]:
        out: list[str] = []

        async def quote(name: str, after: float) -> None:
            out.append(await calls.step(wf, name, after))

        await asyncio.gather(quote("a", 0.6), quote("b", 0.3), quote("c", 0))
        for n, name in enumerate(out):
            await wf.step(f"ship {n}", calls.of(f"ship {name}"))
            await wf.sleep(f"pause {n}", 1)
        return out

    assert await finish(tidings_node, body) == ["c", "b", "a"]
    assert calls[3:] == ["ship c", "ship b", "ship a"]


async def test_a_retried_handler_keeps_its_winner(tidings_node: StartNode) -> None:
    calls, failures, service = Calls(), list[str](), Service("worker")

    @service.on
    async def handle(job: Job, cx: Cx) -> None:
        steps = [cx.step("slow", calls.of("slow", 0.2)), cx.step("fast", calls.of("fast"))]
        winner = await next(asyncio.as_completed([*map(asyncio.create_task, steps)]))
        await cx.step(f"book {winner}", calls.of(f"book {winner}"))
        if not failures:
            failures.append(winner)
            raise ConnectionError
        cx.emit(Done(text=winner))

    node = await tidings_node(service)
    await node.publish(Job())
    await node.advance(5)
    assert await node.published(Done) == [Done(text="fast")]
    assert sorted(calls) == ["book fast", "fast", "slow"]


@pytest.mark.parametrize("slow_for", [0.1, 60])
@pytest.mark.parametrize("way", ["cancelled", "left", "select"])
async def test_a_race_books_once(way: str, slow_for: float, tidings_node: StartNode) -> None:
    calls = Calls()

    async def body(wf: Workflow[int]) -> str:
        steps = {"slow": calls.step(wf, "slow", slow_for), "fast": calls.step(wf, "fast", 0.02)}
        if way == "select":
            winner = (await wf.select("race", steps)).name
        else:
            tasks = map(asyncio.create_task, steps.values())
            [done], [loser] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            winner = done.result()
            if way == "cancelled":
                loser.cancel()
        await calls.step(wf, f"book {winner}", 0.2)
        await wf.sleep("nap", 1)
        await wf.sleep("again", 1)
        return winner

    assert (await finish(tidings_node, body), calls) == ("fast", ["slow", "fast", "book fast"])


@pytest.mark.parametrize("way", ["wait_for", "timeout"])
async def test_a_timer_around_a_step_keeps_its_branch(way: str, tidings_node: StartNode) -> None:
    calls = Calls()

    async def body(wf: Workflow[int]) -> None:
        try:
            if way == "wait_for":
                await asyncio.wait_for(calls.step(wf, "slow", 60), 0.1)
            else:
                async with asyncio.timeout(0.1):
                    await calls.step(wf, "slow", 60)
        except TimeoutError:
            await calls.step(wf, "late")
        await wf.sleep("nap", 1)

    await finish(tidings_node, body)
    assert calls == ["slow", "late"]


async def test_a_timer_beside_a_running_step_keeps_its_order(tidings_node: StartNode) -> None:
    calls = Calls()

    async def body(wf: Workflow[int]) -> object:
        async def limited(name: str, seconds: float) -> None:
            with suppress(TimeoutError):
                await asyncio.wait_for(calls.step(wf, name, 60), seconds)
            order.append(name)

        async def patient() -> None:
            order.append(await calls.step(wf, "patient", 1))

        order: list[str] = []
        await asyncio.gather(limited("hanging", 0.5), patient())
        await calls.step(wf, f"ship {order}")
        await wf.sleep("nap", 1)
        return order

    assert await finish(tidings_node, body) == ["patient", "hanging"]
    assert [it for it in calls if "ship" in it] == ["ship ['patient', 'hanging']"]


async def test_replayed_timers_do_not_use_up_the_timeout(tidings_node: StartNode) -> None:
    calls = Calls()

    async def body(wf: Workflow[int]) -> None:
        for name in "abc":
            with suppress(TimeoutError):
                await asyncio.wait_for(calls.step(wf, name, 60), 0.8)
            await wf.sleep(f"after {name}", 1)
        await calls.step(wf, "last", 0.5)

    await finish(tidings_node, body, timeout=2)
    assert calls == ["a", "b", "c", "last"]


async def test_a_timer_that_cancels_nothing_runs_one_branch(tidings_node: StartNode) -> None:
    calls = Calls()

    async def body(wf: Workflow[int]) -> None:
        done, _ = await asyncio.wait([asyncio.create_task(calls.step(wf, "a", 0.3))], timeout=0.1)
        await calls.step(wf, "in time" if done else "late", 0.3)
        await wf.sleep("nap", 1)

    await finish(tidings_node, body)
    assert calls == ["a", "in time"]


async def test_an_escaping_timeout_retries_the_call(tidings_node: StartNode) -> None:
    calls = Calls()

    async def body(wf: Workflow[int]) -> object:
        return await asyncio.wait_for(calls.step(wf, "a", 0 if calls else 60), 0.3)

    assert (await finish(tidings_node, body), calls) == ("a", ["a", "a"])


async def test_an_abandoned_step_cannot_be_awaited(tidings_node: StartNode) -> None:
    calls = Calls()

    async def body(wf: Workflow[int]) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(calls.step(wf, "slow", 60), None if calls else 0.05)
        await wf.sleep("nap", 59)

    with pytest.raises(tidings.RunTimeout, match=r"paused.*'slow' was abandoned"):
        await finish(tidings_node, body, timeout=1)
    assert calls == ["slow"]


@pytest.mark.parametrize("way", ["wait_for", "timeout", "wait", "sleep"])
async def test_a_timer_around_a_wait_is_an_error(way: str, tidings_node: StartNode) -> None:
    async def body(wf: Workflow[int]) -> None:
        receive = wf.receive("job", Job)
        if way == "wait_for":
            await asyncio.wait_for(receive, 1)
        elif way == "timeout":
            async with asyncio.timeout(1):
                await receive
        elif way == "wait":
            await asyncio.wait([asyncio.create_task(receive)], timeout=1)
        else:
            await next(asyncio.as_completed([receive, asyncio.sleep(1)]))

    with pytest.raises(tidings.RunTimeout, match=r"paused.*`timeout=`.*wf\.select"):
        await finish(tidings_node, body)


async def test_a_steps_timeout_extends_its_handlers(tidings_node: StartNode) -> None:
    calls = Calls()

    async def body(wf: Workflow[int]) -> object:
        return await wf.step("paid", calls.of("paid", 1), timeout=30)

    assert (await finish(tidings_node, body, timeout=0.3), calls) == ("paid", ["paid"])


async def test_only_a_step_before_another_effect_is_recorded(
    tidings_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls, record = Calls(), LeasedStepLog.record

    async def spy(log: LeasedStepLog, step: Any) -> Any:
        counting = await record(log, step)
        calls.append(f"recorded {step.name}")
        return counting

    async def body(wf: Workflow[int]) -> None:
        await calls.step(wf, "a")
        await wf.sleep("nap", 1)
        await calls.step(wf, "b")
        await calls.step(wf, "c")
        await asyncio.wait_for(until(lambda: "recorded c" in calls), 10)
        await calls.step(wf, "d")

    monkeypatch.setattr(LeasedStepLog, "record", spy)
    monkeypatch.delattr(LeasedStepLog, "open")
    await finish(tidings_node, body)
    assert calls == ["a", "b", "recorded b", "c", "recorded c", "d"]


@pytest.mark.parametrize("failure", ["error", "rejected ack"])
async def test_a_failed_attempt_records_its_last_step(
    failure: str, tidings_node: StartNode
) -> None:
    calls = Calls()

    async def body(wf: Workflow[int]) -> None:
        is_first = not calls
        await calls.step(wf, "a")
        if is_first and failure == "error":
            raise ConnectionError
        if is_first:
            await wf.emit("bad", tidings.RawEvent("no such topic!", "a.v1", 1))

    await finish(tidings_node, body)
    assert calls == ["a"]


@pytest.mark.parametrize(
    ("seconds", "signals", "result", "effects"),
    [
        (3, False, ["quote", 3], ["deliver"]),
        (50, False, ["deadline", "cancelled"], ["unload"]),
        (50, True, ["stop", "cancelled"], ["unload"]),
    ],
)
async def test_a_select_cancels_its_losing_child(
    seconds: int, signals: bool, result: list[object], effects: list[str], tidings_node: StartNode
) -> None:
    calls: list[str] = []

    async def body(wf: Workflow[int]) -> object:
        quote = wf.ask("ship", "parcels", Ship(key=str(seconds)))
        deadline, stop = wf.sleep("nap", 10), wf.receive("job", Job)
        first = await wf.select("outcome", {"quote": quote, "deadline": deadline, "stop": stop})
        await quote.cancel()
        await wf.step("after", lambda key: calls.append("after"))
        await deadline
        try:
            return [first.name, assert_type(await quote, int)]
        except tidings.AskFailed as failed:
            return [first.name, failed.outcome]

    node = await tidings_node(flows(body), parcels(calls), crash_after_each_step=True)
    await node.start_workflow("flows", Start(), id="r1")
    await node.advance(1)
    if signals:
        await node.publish(Job())
    await node.advance(15)
    assert (await result_of(node, "r1"), calls) == (result, [*effects, "after"])


async def test_a_loop_of_selects_sends_its_ask_once(tidings_node: StartNode) -> None:
    calls: list[str] = []
    service = Service("flows")

    @service.workflow(receives=[Job])
    def flow(start: Start, wf: BlockingWorkflow) -> object:
        ship, seen = wf.handles.ask("ship", "parcels", Ship(key="20")), list[object]()
        while 20 not in seen:
            job = wf.handles.receive(f"job {len(seen)}", Job)
            first = wf.select(f"next {len(seen)}", {"job": job, "ship": ship})
            seen.append(first.value.action if isinstance(first.value, Job) else first.value)
        ship.blocking_cancel()
        return [*seen, *wf.join(wf.handles.sleep("nap", 1), ship), job.result().action]

    node = await tidings_node(service, parcels(calls))
    await node.publish_all([Job(action="a"), Job(action="b")])
    await node.start_workflow("flows", Start(), id="r1")
    await node.advance(5)
    await node.publish(Job(action="c"))
    await node.advance(30)
    await node.publish(Job(action="d"))
    assert await result_of(node, "r1") == ["a", "b", "c", 20, None, 20, "d"]
    assert calls == ["deliver"]


async def test_a_join_waits_for_all_and_raises_the_first_failure(tidings_node: StartNode) -> None:
    calls = Calls()

    def refuse(key: str) -> None:
        raise tidings.Fatal("refused")

    async def body(wf: Workflow[int]) -> object:
        ship = wf.ask("ship", "parcels", Ship(key="5"))
        values = await wf.join(ship, wf.receive("job", Job), wf.step("a", calls.of("a")))
        assert_type(values, tuple[int, Job, str])
        try:
            late = wf.ask("late", "parcels", Ship(key="9"), timeout=2)
            await wf.join(wf.sleep("nap", 20), late, wf.step("b", refuse))
        except tidings.StepFailed as failed:
            await calls.step(wf, "undo")
            return [values[0], values[2], failed.name]
        return None

    node = await tidings_node(flows(body), parcels(calls))
    await node.publish(Job())
    await node.start_workflow("flows", Start(), id="r1")
    await node.advance(30)
    assert await result_of(node, "r1") == [5, "a", "late"]
    assert calls == ["a", "deliver", "deliver", "undo"]


@pytest.mark.parametrize("way", ["select", "join"])
async def test_a_cancellation_waits_for_open_children(way: str, tidings_node: StartNode) -> None:
    calls = Calls()

    async def body(wf: Workflow[int]) -> None:
        nap, ship = wf.sleep("nap", DAY), wf.ask("ship", "parcels", Ship(key="500"))
        try:
            await (wf.join(nap, ship) if way == "join" else wf.select("s", {"a": nap, "b": ship}))
        except tidings.StepCancelled:
            await calls.step(wf, "refund")
            await wf.sleep("grace", 1)
            raise

    node = await tidings_node(flows(body), parcels(calls))
    run = await node.start_workflow("flows", Start())
    await node.advance(1)
    await run.cancel()
    await node.advance(10)
    assert (await run.status(), calls) == ("cancelled", ["unload", "refund"])


@pytest.mark.parametrize("mistake", ["mixed", "timed out"])
async def test_a_misused_select_or_cancel_pauses(mistake: str, tidings_node: StartNode) -> None:
    calls = Calls()

    async def body(wf: Workflow[int]) -> None:
        if mistake == "mixed":
            step = calls.step(wf, "a")
            try:
                await wf.select("s", {"a": step, "b": wf.sleep("b", 1)})
            finally:
                step.close()
        ask = wf.ask("add", "parcels", Ship(key="500"), timeout=1)
        with suppress(tidings.AskFailed):
            await ask
        await ask.cancel()

    node = await tidings_node(flows(body), parcels(calls))
    await node.start_workflow("flows", Start(), id="r1")
    await node.advance(5)
    advice = "step's `timeout`" if mistake == "mixed" else "race it against a sleep"
    with pytest.raises(tidings.RunTimeout, match=f"paused.*{advice}"):
        await result_of(node, "r1")
    assert not calls


async def test_an_early_payment_reaches_its_queued_order(tidings_node: StartNode) -> None:
    async def body(wf: Workflow[int]) -> bool:
        paid = await wf.receive("paid", Job, where=lambda it: it.action == wf.run_id, timeout=60)
        return paid is not None and await wf.receive("any", Add, timeout=1) is None

    node = await tidings_node(flows(body))
    for id in ("r1", "r2"):
        await node.start_workflow("flows", Start(), id=id)
    await node.publish_all([Job(action="r2"), Add(), Add(), Job(action="r1")])
    await node.advance(120)
    assert [await result_of(node, id) for id in ("r1", "r2")] == [False, True]


async def test_a_start_signals_the_open_run(tidings_node: StartNode) -> None:
    service = Service("flows")

    @service.workflow(receives=[Start])
    async def chat(first: Start, wf: Workflow) -> str:
        text = first.text
        while message := await wf.receive(f"message {len(text)}", Start, timeout=60):
            text += message.text
        return text

    node = await tidings_node(service)
    for text in "abc":
        await node.publish(Start(text=text), id=text)
    await node.advance(61)
    await node.publish(Start(text="d"), id="d")
    await node.advance(61)
    assert [await result_of(node, id) for id in "ad"] == ["abc", "d"]


async def test_a_handler_cancels_only_cancellable_events(tidings_node: StartNode) -> None:
    service, handled = Service("carts"), []

    @service.on
    async def change(job: Job, cx: Cx) -> None:
        await cx.cancel_key(service, cx.key)
        handled.append(job.action)

    node = await tidings_node(service)
    await node.publish_all([Job(action=action) for action in "123"])
    await node.wait_until_settled()
    assert handled == ["1", "2", "3"]
