"""No attempt contradicts an earlier one, and a step never loses, repeats or changes work."""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal
from http import HTTPStatus
from typing import Any

import pytest
from fake_leases import Leases, leasing_to
from pydantic import BaseModel
from support import Add, Done, Job, Rehearsal, operate, until

import tidings
from tidings import Cx, Fatal, RetryIn, Service, StepFailed, StepOptions, Suspended, Unavailable
from tidings._step_policy import StepPolicy, most_urgent
from tidings._wire import Step
from tidings.failure import Fenced, Unstorable
from tidings.testing import StartNode, TestCx, make_ticket

DOWN = ConnectionError("503")
LINES = tidings.Map("lines", str, int)


class Shop:
    """The usual saga. Each call raises its planned errors first, and then takes effect."""

    def __init__(self, options: StepOptions | None = None, **errors: list[Exception]) -> None:
        self.options = options or {}
        self.errors = errors
        self.effects: list[str] = []
        self.caught: list[Any] = []

    def call(self, name: str) -> Callable[[str], None]:
        def call(key: str) -> None:
            if self.errors.get(name):
                raise self.errors[name].pop(0)
            self.effects.append(name)

        return call

    async def step(self, cx: Cx, name: str, after: float = 0) -> None:
        async def call(key: str) -> None:
            await asyncio.sleep(after)
            self.call(name)(key)

        await cx.step(name, call)

    async def order(self, job: Job, cx: Cx) -> None:
        await cx.step("charge", self.call("charge"))
        try:
            await cx.step("ship", self.call("ship"), **self.options)
        except Exception as error:
            self.caught.append(error)
            await cx.step("refund", self.call("refund"))
            raise

    def order_blocking(self, job: Job, cx: Cx) -> None:
        cx.step("charge", self.call("charge"))
        try:
            cx.step("ship", self.call("ship"), **self.options)
        except Exception as error:
            self.caught.append(error)
            cx.step("refund", self.call("refund"))
            raise


def service_of(handler: Callable[[Job, Cx], object], **options: Any) -> Service:
    service = Service("worker")
    service.on(**options)(handler)
    return service


async def settle(leases: Leases) -> str:
    """Redelivers one event until it is settled, and returns all outcomes."""
    kinds = []
    for attempt in range(1, 9):
        outcome = await leases.handle(Job(), attempt=attempt)
        leases.now_ms += outcome.get("delay_ms", 0) + 60_000
        is_retry_in = outcome["outcome"] == "retry" and "delay_ms" in outcome
        kinds.append("retry_in" if is_retry_in else outcome["outcome"])
        if kinds[-1] in ("ack", "skip", "dead_letter", "step_failed", "unstorable"):
            break
    return " ".join(kinds)


async def outcomes_of(handler: Callable[[Job, Cx], object]) -> str:
    async with leasing_to(service_of(handler)) as leases:
        return await settle(leases)


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize(
    ("options", "errors", "outcomes", "effects"),
    [
        ({}, [DOWN, Unavailable("down"), RetryIn(5)], "retry unavailable retry_in ack", ["ship"]),
        ({}, [Fatal("no address")], "dead_letter", ["refund"]),
        ({}, [tidings.Skip()], "skip", []),
        ({"backoff": (1, 2)}, [DOWN], "retry_in ack", ["ship"]),
        ({"attempts": 2}, [DOWN] * 2, "step_retry dead_letter", ["refund"]),
        ({"attempts": 1}, [Unavailable("down"), RetryIn(5)], "unavailable retry_in ack", ["ship"]),
        ({"retry_for": 30}, [Unavailable("down")] * 2, "unavailable dead_letter", ["refund"]),
        ({"retry_for": 30}, [RetryIn(5)] * 2, "step_retry dead_letter", ["refund"]),
        ({"attempts": 0}, [], "unstorable", []),
    ],
)
async def test_a_saga_ships_or_refunds(
    options: Any, errors: list[Exception], outcomes: str, effects: list[str], is_blocking: bool
) -> None:
    shop = Shop(options, ship=list(errors))
    assert await outcomes_of(shop.order_blocking if is_blocking else shop.order) == outcomes
    assert shop.effects == ["charge", *effects]
    assert [it.outcome_unknown for it in shop.caught] == [False] * effects.count("refund")


async def test_only_an_uncompensated_failure_is_reported_as_step_failed() -> None:
    assert await outcomes_of(Shop(charge=[Fatal()]).order) == "step_failed"
    assert await outcomes_of(Shop(ship=[Fatal()], refund=[Fatal()]).order) == "step_failed"
    assert await outcomes_of(Shop(ship=[Fatal()], refund=[DOWN]).order) == "retry dead_letter"


@pytest.mark.parametrize("attempt", [1, 2], ids=["deploy", "crash"])
@pytest.mark.parametrize(
    ("attempts", "outcome", "effects", "state"),
    [(1, "unstorable", [], "running"), (2, "dead_letter", ["refund"], "failed")],
)
async def test_an_interrupted_call_uses_an_attempt_and_starts_no_compensation(
    attempt: int, attempts: int, outcome: str, effects: list[str], state: str
) -> None:
    shop = Shop({"attempts": attempts}, ship=[DOWN])
    async with leasing_to(service_of(shop.order)) as leases:
        times = {"started_ms": 0, "duration_ms": 0, "attempt": 1}
        leases.steps[0]["ship"] = {"name": "ship", "state": "running"} | times
        assert (await leases.handle(Job(), attempt=attempt))["outcome"] == outcome
    assert (shop.effects, leases.steps[0]["ship"]["state"]) == (["charge", *effects], state)
    assert [failed.outcome_unknown for failed in shop.caught] == [True] * len(effects)


async def test_a_shutdown_starts_no_compensation_even_if_it_is_caught() -> None:
    shop, has_started = Shop(), asyncio.Event()

    async def ship(key: str) -> None:
        has_started.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        raise Fatal("aborted")

    async def handle(job: Job, cx: Cx) -> None:
        try:
            await cx.step("ship", ship)
        finally:
            await shop.step(cx, "refund")

    async with leasing_to(service_of(handle)) as leases:
        leases.grant(Job())
        await has_started.wait()
    assert not shop.effects and not leases.steps[0]


async def test_a_cancellation_is_raised_once_and_spares_the_compensation(
    caplog: pytest.LogCaptureFixture,
) -> None:
    shop = Shop(ship=[DOWN], refund=[DOWN])
    async with leasing_to(service_of(shop.order)) as leases:
        await leases.handle(Job())
        leases.is_cancelling = True
        assert await settle(leases) == "retry dead_letter"
    assert shop.effects == ["charge", "refund"]
    assert list(map(type, shop.caught)) == [tidings.StepCancelled] * 2
    assert "ERROR" not in [record.levelname for record in caplog.records]


async def test_a_retry_loop_cannot_swallow_a_suspension() -> None:
    shop = Shop(model=[DOWN])

    async def handle(job: Job, cx: Cx) -> None:
        for _ in range(3):
            with suppress(BaseException):
                return await shop.step(cx, "model")

    assert await outcomes_of(handle) == "retry ack" and shop.effects == ["model"]


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("way", ["gather", "return_exceptions", "group", "threads"])
async def test_siblings_finish_before_a_retry_or_a_compensation(way: str, is_nested: bool) -> None:
    shop, started = Shop(bad=[DOWN, Fatal()], undo=[DOWN]), list[str]()

    async def mail(key: str) -> None:
        started.append(key)
        await asyncio.sleep(0.03)
        shop.effects.append("mail")

    async def handle(job: Job, cx: Cx) -> None:
        async def bad() -> None:
            if way == "threads":
                await asyncio.to_thread(lambda: cx.step("bad", shop.call("bad")))
            else:
                await shop.step(cx, "bad")

        async def send_all(key: str) -> None:
            n_mails = 3 if cx.attempt == 1 else 6
            steps = [bad(), *(cx.step(f"mail {n}", mail) for n in range(n_mails))]
            if way in ("group", "threads"):
                async with asyncio.TaskGroup() as group:
                    for step in steps:
                        group.create_task(step)
            else:
                await asyncio.gather(*steps, return_exceptions=way != "gather")

        with suppress(Exception):
            await (cx.step("all", send_all) if is_nested else send_all(""))
        shop.caught.append(cx.attempt)
        await shop.step(cx, "undo")

    assert await outcomes_of(handle) == "retry retry ack"
    assert (len(started), shop.effects, shop.caught) == (6, ["mail"] * 6 + ["undo"], [2, 3])


async def test_a_running_step_outlasts_an_error_in_handler_code() -> None:
    shop = Shop()

    async def handle(job: Job, cx: Cx) -> None:
        async def fail() -> None:
            raise Fatal

        async def branch() -> None:
            await shop.step(cx, "running", 0.02)
            await shop.step(cx, "next")

        await asyncio.gather(branch(), fail())

    assert await outcomes_of(handle) == "dead_letter" and shop.effects == ["running"]


async def test_every_attempt_sees_the_same_one_of_two_failures() -> None:
    shop = Shop(car=[Fatal()], hotel=[Fatal()], undo=[DOWN])

    async def handle(job: Job, cx: Cx) -> None:
        try:
            await asyncio.gather(shop.step(cx, "car", 0.02), shop.step(cx, "hotel"))
        except StepFailed as failed:
            shop.caught.append(failed.name)
            await shop.step(cx, "undo")

    assert await outcomes_of(handle) == "retry ack" and shop.caught == ["car", "car"]


async def test_a_backoff_is_kept_and_does_not_delay_a_sibling() -> None:
    shop = Shop(slow=[RetryIn(3600)], quick=[RetryIn(1)])

    async def handle(job: Job, cx: Cx) -> None:
        await asyncio.gather(shop.step(cx, "slow"), shop.step(cx, "quick"))

    assert await outcomes_of(handle) == "retry_in step_retry ack"
    assert shop.effects == ["quick", "slow"]


async def test_an_inner_step_in_a_thread_pool_does_not_wait_for_its_outer_step() -> None:
    shop = Shop(inner=[DOWN, Fatal()])

    def handle(job: Job, cx: Cx) -> None:
        def outer(key: str) -> None:
            with ThreadPoolExecutor() as pool:
                pool.submit(lambda: cx.step("inner", shop.call("inner"))).result()

        cx.step("outer", outer, attempts=1)

    assert await outcomes_of(handle) == "retry step_failed" and not shop.errors["inner"]


async def test_an_inner_outage_uses_no_attempt_of_the_enclosing_steps() -> None:
    shop = Shop(ship=[DOWN, Unavailable("down"), RetryIn(5)])

    async def handle(job: Job, cx: Cx) -> None:
        async def both(key: str) -> None:
            await asyncio.gather(shop.step(cx, "ship"), shop.step(cx, "mail", 0.01))

        await cx.step("outer", lambda key: cx.step("both", both, attempts=1), attempts=1)

    assert await outcomes_of(handle) == "retry unavailable retry_in ack"
    assert shop.effects == ["mail", "ship"]


async def test_a_step_that_the_handler_has_cancelled_is_never_called_again() -> None:
    shop = Shop()

    async def handle(cx: TestCx) -> TestCx:
        with suppress(TimeoutError):
            await asyncio.wait_for(shop.step(cx, "ship", 60), 0.01)
        await shop.step(cx, "refund")
        return cx

    first = await handle(TestCx())
    second = await handle(TestCx(steps=first.steps))
    assert (first.step_calls("ship"), second.step_calls("ship"), shop.effects) == (1, 0, ["refund"])


async def test_no_step_acts_on_a_failed_read() -> None:
    service, shop = Service("worker", state=int), Shop()

    async def read(*_: object) -> None:
        raise Unavailable("no leader")

    @service.on
    async def handle(job: Job, cx: Cx) -> None:
        try:
            await cx.map(LINES).get("a")
        except Exception:
            await shop.step(cx, "refund")

    rehearsal = Rehearsal(service, {"version": 1, "maps": {"lines": 1}}, _read_entries=read)
    assert (await rehearsal.handle(Job()))["outcome"] == "unavailable" and not shop.effects


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_a_timeout_has_an_unknown_outcome(is_blocking: bool) -> None:
    cx: TestCx = TestCx()

    def poll(key: str) -> None:
        while True:
            cx.raise_if_cancelled()
            time.sleep(0.001)

    with pytest.raises(StepFailed, match="timeout of 10 ms") as failed:
        if is_blocking:
            await asyncio.to_thread(lambda: cx.step("a", poll, attempts=1, timeout=0.01))
        else:
            await cx.step("a", lambda key: asyncio.sleep(60), attempts=1, timeout=0.01)
    assert failed.value.outcome_unknown and not cx.is_cancelled


async def test_a_late_result_counts_unless_the_call_has_learned_of_its_timeout() -> None:
    cx: TestCx = TestCx()

    def finish(key: str) -> str:
        time.sleep(0.03)
        return "all"

    def give_up(key: str) -> str:
        while not cx.is_cancelled:
            time.sleep(0.001)
        return "half"

    assert await asyncio.to_thread(lambda: cx.step("a", finish, timeout=0.01)) == "all"
    with pytest.raises(StepFailed, match="timeout of 10 ms"):
        await asyncio.to_thread(lambda: cx.step("b", give_up, attempts=1, timeout=0.01))


def test_the_backoff_doubles_up_to_its_limits() -> None:
    def retry_at(failures: int, jitter: float, **options: Any) -> int | None:
        running = Step("a", 0, 0, failures=failures)
        return StepPolicy.of(**options).after_error(running, DOWN, 0, jitter).retry_at_ms

    assert [retry_at(n, 1, attempts=999) for n in (0, 1, 2, 900)] == [1000, 2000, 4000, 60_000]
    assert retry_at(1, 0, backoff=(4, 6)) == 3000
    assert retry_at(9, 1, retry_for=7) == 7000
    by_urgency = [Unstorable(), DOWN, RetryIn(1), RetryIn(2), Fenced("")]
    assert [most_urgent(by_urgency[n:][::-1]) for n in range(5)] == by_urgency


class Cart(BaseModel):
    items: list[int] = []
    ticket: tidings.Ticket[int] = make_ticket(Add)


@pytest.mark.parametrize(
    "value", [Decimal(19), date(2026, 1, 2), (1, 2), {1}, b"x", Cart(), HTTPStatus.OK], ids=type
)
def test_a_result_round_trips_or_is_rejected(value: Any) -> None:
    with pytest.raises(Suspended, match="returns="):
        TestCx().step("price", lambda key: {"nested": [value]})
    copy: object = TestCx().step("price", lambda key: value, returns=type(value))
    assert copy == value and type(copy) is type(value)


def test_a_replay_rejects_a_renamed_field_but_not_an_added_or_removed_one() -> None:
    class Charge(BaseModel):
        cents: int = 0

    def replay(recorded: object) -> object:
        return TestCx(steps={"pay": recorded}).step("pay", lambda key: None, returns=Charge)

    assert [replay({}), replay({"cents": 5, "fee": 1})] == [Charge(), Charge(cents=5)]
    with pytest.raises(Suspended, match=r"result\.total would be lost"):
        replay({"total": 950})


def test_a_typed_result_loses_no_fields() -> None:
    class GiftCart(Cart):
        note: str = "enjoy"

    with pytest.raises(Suspended, match="read back as Cart"):
        TestCx().step("cart", lambda key: GiftCart(), returns=Cart)


@pytest.mark.parametrize(
    "write",
    [
        lambda cx, cart: setattr(cx, "state", Cart()),
        lambda cx, cart: cx.state.items.append(1),
        lambda cx, cart: asyncio.to_thread(lambda: cx.state.items.append(1)),
        lambda cx, cart: cart.items.append(1),
        lambda cx, cart: asyncio.to_thread(lambda: cart.items.append(threading.Event().wait(0.01))),
        lambda cx, cart: cx.delete_state(),
        lambda cx, cart: cx.map(LINES).set("a", 1),
        lambda cx, cart: cx.map(LINES).clear(),
        lambda cx, cart: cx.set_timer("t", 1),
        lambda cx, cart: cx.expire_in(1),
        lambda cx, cart: cx.emit(Done()),
        lambda cx, cart: cx.ask("other", Add(), timeout=1),
        lambda cx, cart: cx.ticket(Add(), 1),
        lambda cx, cart: cx.reply_to(cart.ticket, 1),
        lambda cx, cart: cx.db,
    ],
)
async def test_a_write_inside_a_step_is_rejected(write: Callable[[Any, Cart], Any]) -> None:
    cx = TestCx(state=Cart(), db=object())
    cart = cx.state

    async def call(key: str) -> None:
        await asyncio.sleep(0)
        with suppress(Exception):
            await write(cx, cart)

    with pytest.raises(Suspended, match=r"the step 'pay' .* inside a step"):
        await cx.step("pay", call)
    assert not cx.steps


async def test_a_steps_own_tasks_cannot_write_through_an_alias() -> None:
    service = Service("worker", state=Cart)

    @service.on
    async def handle(job: Job, cx: Cx[Cart]) -> None:
        items = cx.state.items

        async def pay(n: int) -> None:
            items.append(n)

        await cx.step("pay", lambda key: asyncio.gather(pay(1), pay(2)))

    outcome = await Rehearsal(service, {"version": 1}).handle(Job())
    assert outcome["outcome"] == "unstorable" and "'pay' changes the state" in outcome["error"]


async def test_a_branch_can_store_its_result_while_another_step_waits_for_a_thread() -> None:
    cx = TestCx(state=Cart())
    items, turns = cx.state.items, threading.Semaphore()

    async def branch(name: str) -> None:
        items.append(await cx.step(name, lambda key: asyncio.to_thread(turns.acquire, timeout=60)))
        turns.release()

    await asyncio.gather(branch("a"), branch("b"))
    assert items == [1, 1]


async def test_a_compensation_waits_for_the_thread_of_a_timed_out_call() -> None:
    cx: TestCx = TestCx()
    shipped: list[int] = []

    def ship(n: int) -> None:
        time.sleep(0.05)
        shipped.append(n)

    async def ship_all(key: str) -> None:
        await asyncio.to_thread(ship, 0)
        await asyncio.Event().wait()

    with pytest.raises(StepFailed, match="timeout"):
        await cx.step("ship", ship_all, attempts=1, timeout=0.02)
    assert shipped == [0]
    await cx.step("late", lambda key: asyncio.to_thread(ship, 1), attempts=1, timeout=0.02)
    assert shipped == [0, 1]


async def test_concurrent_steps_cannot_share_a_loop_variable() -> None:
    paid: list[str] = []

    async def handle(job: Job, cx: Cx) -> None:
        await asyncio.gather(*[cx.step(it, lambda key: paid.append(it)) for it in "abc"])  # noqa: B023

    assert (await outcomes_of(handle), paid) == ("unstorable", [])


async def test_concurrent_branches_can_share_a_counter() -> None:
    cx: TestCx = TestCx()
    n_started = 0

    async def branch(name: str) -> None:
        nonlocal n_started
        n_started += 1
        await asyncio.create_task(cx.step(name, lambda key: n_started))

    await asyncio.gather(branch("a"), branch("b"))
    assert cx.steps == {"a": 2, "b": 2}


async def test_an_ack_does_not_cancel_a_running_step() -> None:
    shop = Shop()

    async def handle(job: Job, cx: Cx) -> None:
        await asyncio.wait([asyncio.create_task(shop.step(cx, "ship", 0.02))], timeout=0)

    assert (await outcomes_of(handle), shop.effects) == ("unstorable", ["ship"])


async def test_a_step_can_read_while_handler_code_writes() -> None:
    cx = TestCx(state=Cart(items=[1]), maps={LINES: {"a": 2}})
    cart, has_written = cx.state, threading.Event()

    async def read(key: str) -> object:
        first = cx.state.items[0]
        await until(has_written.is_set)
        return [first, await cx.map(LINES).get("a")]

    async def write() -> None:
        await until(lambda: cx.step_calls("read") and cx.step_calls("wait"))
        cart.items.append(2)
        cx.emit(Done())
        has_written.set()

    waiting = asyncio.to_thread(lambda: cx.step("wait", lambda key: has_written.wait(60)))
    await asyncio.gather(cx.step("read", read), waiting, write())
    assert cx.steps == {"read": [1, 2], "wait": True}


def test_a_test_context_passes_failure_counts_to_the_next_attempt() -> None:
    shop = Shop({"attempts": 2})
    cx: TestCx = TestCx()
    for expected in (Suspended, StepFailed):
        cx = TestCx(steps=cx.steps)
        cx.fail_step("ship")
        with pytest.raises(expected):
            shop.order_blocking(Job(), cx)
    assert shop.effects == ["charge", "refund"]
    with pytest.raises(tidings.StepCancelled):
        shop.order_blocking(Job(), TestCx(cancelling=True))


@pytest.mark.parametrize(("options", "effect"), [({}, "ship"), ({"retry_for": 300}, "refund")])
async def test_a_ten_minute_outage_on_a_real_node(
    tidings_node: StartNode, options: Any, effect: str
) -> None:
    shop = Shop(options)
    node = await tidings_node(service_of(shop.order))
    node.fail_step("ship", during=timedelta(minutes=10))
    await node.publish(Job())
    await node.advance(minutes=4)
    assert shop.effects == ["charge"] and node.step_calls("ship") > 3
    await node.advance(minutes=11)
    assert shop.effects == ["charge", effect]


async def test_a_redrive_retries_an_uncaught_failure_on_a_real_node(
    tidings_node: StartNode,
) -> None:
    shop = Shop()
    node = await tidings_node(service_of(shop.order_blocking))
    node.fail_step("charge", times=1, error=Fatal("401"))
    await node.publish(Job())
    await node.wait_until_settled()
    assert len(await node.dead_letters("worker")) == 1
    await operate(node, "POST", "/v1/services/worker/dead/redrive", {"all": True})
    await node.wait_until_settled()
    assert shop.effects == ["charge", "ship"]
