"""Generated workflows keep their path through races, crashes and two versions that take turns.

Each step's call sees everything that the function has observed so far. The run's last replay is an
uninterrupted run with the same completion order, so each call must have seen a prefix of its
observations, and be one of its steps. Set `WORKFLOW_CASES` and `WORKFLOW_SEED` for other cases.
"""

import asyncio
import os
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

import tidings
from tidings import Cx, Service, Workflow
from tidings.testing import StartNode

N_CASES = int(os.getenv("WORKFLOW_CASES", "40"))
FIRST_SEED = int(os.getenv("WORKFLOW_SEED", "0"))

BLOCKS = ["step", "gather", "pool", "race", "loose_race", "timer", "nested", "nested_timer"]
BLOCKS += ["sleep", "receive"]
CHANGES = ["none", "rename", "add", "remove", "patched"]
# The test also runs against the library of 8eb49ed49, which it must fail.
if hasattr(Workflow, "select"):
    BLOCKS += ["select", "select_steps", "join"]
    CHANGES += ["marked"]


class Begin(tidings.Request[Any], topic="cases", type="begin.v1", key="key"):
    key: str


class Nudge(tidings.Event, topic="cases", type="nudge.v1", key="key"):
    key: str


@dataclass
class Case:
    random: Random
    blocks: list[str] = field(default_factory=list)
    change: str = "none"
    # Each call's step, idempotency key and observations.
    calls: list[tuple[str, str, list[str]]] = field(default_factory=list)
    n_faults_left: int = 0
    n_failed_attempts: int = 0
    # A kill has lost the record of the changed step, which only `patched` guards against.
    has_lost_charge: bool = False

    def __post_init__(self) -> None:
        self.blocks = self.random.choices(BLOCKS, k=self.random.randint(3, 7))
        self.blocks.insert(self.random.randrange(len(self.blocks)), "charge")
        self.change = self.random.choice(CHANGES)
        self.n_faults_left = self.random.randint(0, 4)

    def has_fault(self, probability: float) -> bool:
        is_due = self.n_faults_left > 0 and self.random.random() < probability
        self.n_faults_left -= is_due
        return is_due


class Execution:
    """One call of a case's function."""

    def __init__(self, case: Case, wf: Workflow) -> None:
        self.case, self.wf = case, wf
        self.is_new = case.random.random() < 0.5
        self.seen: list[str] = []
        self.required: list[str] = []
        self.optional: list[str] = []

    async def run(self) -> dict[str, list[str]]:
        for n, block in enumerate(self.case.blocks):
            await getattr(self, block)(f"{block} {n}")
        return {"seen": self.seen, "required": self.required, "optional": self.optional}

    def start(self, name: str, is_optional: bool = False, **options: Any) -> Any:
        case, seen = self.case, self.seen.copy()
        (self.optional if is_optional else self.required).append(name)
        delay = case.random.choice([0, 0, 0.005, 0.02, 0.3 if is_optional else 0.04])

        async def call(key: str) -> str:
            if case.has_fault(0.03):
                raise ConnectionError("the call fails")
            case.calls.append((name, key, seen))
            await asyncio.sleep(delay)
            return name

        return self.wf.step(name, call, **options)

    async def step(self, name: str) -> None:
        self.seen.append(await self.start(name))

    async def gather(self, name: str) -> None:
        async def branch(n: int) -> None:
            for depth in range(n % 2 + 1):
                await self.step(f"{name}.{n}.{depth}")

        await asyncio.gather(*map(branch, range(3)))

    async def pool(self, name: str) -> None:
        tasks = [asyncio.create_task(self.start(f"{name}.{n}")) for n in range(3)]
        for finished in asyncio.as_completed(tasks):
            self.seen.append(await finished)
        await self.step(f"{name} after {self.seen[-1]}")

    async def race(self, name: str, cancels: bool = True) -> None:
        tasks = [asyncio.create_task(self.start(f"{name}.{n}", True)) for n in range(3)]
        done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in pending if cancels else ():
            task.cancel()
        await self.step(f"book {min(task.result() for task in done)}")

    async def loose_race(self, name: str) -> None:
        await self.race(name, cancels=False)

    async def timer(self, name: str) -> None:
        try:
            await asyncio.wait_for(self.start(name, True), 0.15)
        except TimeoutError:
            await self.step(f"{name} was late")
        else:
            await self.step(f"{name} was in time")

    async def nested(self, name: str) -> None:
        async def outer(key: str) -> list[str]:
            inner = [self.start(f"{name}.{n}") for n in range(2)]
            return list(await asyncio.gather(*inner))

        self.optional += [f"{name}.{n}" for n in range(2)]
        self.seen += await self.wf.step(name, outer)

    async def nested_timer(self, name: str) -> None:
        async def outer(key: str) -> None:
            for n in range(2):
                await self.start(f"{name}.{n}", True)

        self.optional += [f"{name}.{n}" for n in range(2)]
        try:
            await asyncio.wait_for(self.wf.step(name, outer), 0.15)
        except TimeoutError:
            await self.step(f"{name} was late")

    async def sleep(self, name: str) -> None:
        await self.wf.sleep(name, 1)

    async def receive(self, name: str) -> None:
        await self.step(f"{name} {await self.wf.receive(name, Nudge, timeout=5) is not None}")

    async def select(self, name: str) -> None:
        nap = self.wf.sleep(f"{name}.nap", 5)
        first = await self.wf.select(name, {"a": self.wf.receive(f"{name}.a", Nudge), "b": nap})
        await self.step(f"{name} {first.name}")
        await nap

    async def select_steps(self, name: str) -> None:
        first = await self.wf.select(name, {it: self.start(f"{name}.{it}", True) for it in "abc"})
        await self.step(f"book {first.value}")

    async def join(self, name: str) -> None:
        nudge = self.wf.receive(f"{name}.nudge", Nudge, timeout=2)
        values = await self.wf.join(self.wf.sleep(f"{name}.nap", 1), self.start(name), nudge)
        await self.step(f"{name} {values[2] is not None}")

    async def charge(self, _name: str) -> None:
        change = self.case.change if self.is_new else "none"
        if change == "rename" or (change == "patched" and await self.wf.patched("new bank")):
            await self.start("charge card", True)
        elif change != "remove":
            await self.start("charge", True)
        if change in ("add", "marked"):
            await self.start("audit", True, **({"added": True} if change == "marked" else {}))


def service_of(cases: dict[str, Case]) -> Service:
    service = Service("cases", workers=16, retry=tidings.Retry(first=0.01, last=0.01))

    @service.workflow(receives=[Nudge])
    async def flow(begin: Begin, wf: Workflow) -> object:
        return await Execution(cases[wf.key], wf).run()

    @service.around
    async def crash(cx: Cx, call_next: tidings.Next) -> None:
        case, task = cases[cx.key], asyncio.current_task()

        def kill() -> None:
            """As in a crash, running calls stop and unrecorded results are lost."""
            if cx._steps and task:
                recent = [name for name, _, _ in case.calls[n_calls:]]
                case.has_lost_charge |= bool(recent) and recent[-1].startswith("charge")
                cx._steps.end()
                task.cancel()

        n_calls, delay = len(case.calls), case.random.uniform(0, 0.1)
        timer = asyncio.get_running_loop().call_later(delay if case.has_fault(0.5) else 999, kill)
        case.n_failed_attempts += 1
        try:
            await call_next()
        finally:
            timer.cancel()
        if case.has_fault(0.1):
            raise ConnectionError("the ack is lost")
        case.n_failed_attempts -= 1

    return service


def faults_of(case: Case, result: dict[str, list[str]] | None) -> list[str]:
    counts = Counter(name for name, _, _ in case.calls)
    faults = [f"{it} ran {n} times" for it, n in counts.items() if n > 1 + case.n_failed_attempts]
    if len({(name, key) for name, key, _ in case.calls}) > len(counts):
        faults.append("a step had two idempotency keys")
    is_excused = case.change == "rename" and case.has_lost_charge
    if counts["charge"] and counts["charge card"] and not is_excused:
        faults.append("it charged twice")
    if result is None:
        is_guarded = case.change in ("none", "patched", "marked")
        return [*faults, "it did not finish"] if is_guarded else faults
    known = {*result["required"], *result["optional"], "charge", "charge card", "audit"}
    faults += [f"{name} ran, but is not on its path" for name in counts.keys() - known]
    faults += [f"{name} never ran" for name in result["required"] if not counts[name]]
    if case.change != "remove" and not (counts["charge"] or counts["charge card"]):
        faults.append("it never charged")
    path = result["seen"]
    return faults + [f"{it} saw {seen}" for it, _, seen in case.calls if path[: len(seen)] != seen]


async def test_a_replay_keeps_its_path_or_pauses(
    tidings_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with suppress(ImportError, AttributeError):
        monkeypatch.setattr("tidings._workflow.steps._REACH_TIME", 0.1)
    cases = {str(seed): Case(Random(seed)) for seed in range(FIRST_SEED, FIRST_SEED + N_CASES)}
    results: dict[str, Any] = {}
    node = await tidings_node()
    # Unlike a test node's own instances, this one lets a last step ride with its turn.
    async with tidings.Instance(service_of(cases), server=node.url) as instance:
        await instance.wait_until_ready()
        runs = {key: await node.start_workflow("cases", Begin(key=key)) for key in cases}
        for _ in range(60):
            await node.advance(3, timeout=600)
            for key in cases.keys() - results.keys():
                if await runs[key].status() == "completed":
                    results[key] = await runs[key].result()
                elif cases[key].random.random() < 0.3:
                    await runs[key].signal(Nudge(key=key))
            if len(results) == len(cases):
                break
    wrong = [
        f"seed {seed} ({case.change}, {case.blocks}): {faults[0]}"
        for seed, case in cases.items()
        if (faults := faults_of(case, results.get(seed)))
    ]
    print(f"{len(cases)} cases: {len(results)} completed, {len(wrong)} wrong")
    assert not wrong, "\n".join(wrong)
    assert len(results) > len(cases) * 0.8
