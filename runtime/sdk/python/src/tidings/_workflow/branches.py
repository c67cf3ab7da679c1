"""Awaits waits and steps: one alone, the first of several, or all of them.

Like every operation, these return the failure that the function should see.
"""

import asyncio
import json
from collections.abc import Coroutine, Sequence
from typing import Any, NamedTuple, NoReturn, TypeAlias

from msgspec import Raw

from .._step_spec import check_name
from .._wire import NewRecord, Record, Turn
from ..failure import Diverged, StepCancelled, StepFailed, Unstorable
from .activation import Activation
from .waits import CANCELLED, Asking, Wait, decode


class StepBranch(NamedTuple):
    name: str
    step: Coroutine[Any, Any, Any]


Branch: TypeAlias = Wait | StepBranch


async def wait_for_all(activation: Activation, branches: Sequence[Branch]) -> object:
    """Returns a tuple of the values, or one failure."""
    steps = [it for it in branches if isinstance(it, StepBranch)]
    waits = [it for it in branches if isinstance(it, Wait)]
    results: dict[str, object] = {}
    if steps:
        values = await asyncio.gather(*map(_outcome_of, steps))
        results = {step.name: value for step, value in zip(steps, values, strict=True)}
        if isinstance(failure := _first_failure(values), StepCancelled):
            return failure
    if waits:
        await _finish_all(activation, waits)
        results |= {wait.name: wait.result() for wait in waits}
    ordered = tuple(results[branch.name] for branch in branches)
    return _first_failure(ordered) or ordered


async def wait_for_first(activation: Activation, name: str, branches: Sequence[Branch]) -> object:
    """Returns the winner's name and value, or a failure."""
    check_name(name, "a select")
    steps = [it for it in branches if isinstance(it, StepBranch)]
    waits = [it for it in branches if isinstance(it, Wait)]
    if steps and waits:
        raise Unstorable(
            f"the select {name!r} races the step {steps[0].name!r} against the {waits[0].kind} "
            f"{waits[0].name!r}, but no signal or timer reaches a run during a step; use the "
            "step's `timeout` option, or ask another service to do its work"
        )
    record = activation.claim(name, "select")
    if steps:
        winner, value = await _race_steps(activation, name, record, steps)
        return value if isinstance(value, StepFailed) else (winner, value)
    await _arrive(activation, waits)
    record = record or await _race_waits(activation, name, waits)
    if record.state == "cancelled":
        return StepCancelled(name, CANCELLED)
    wait = waits[_winner_of(record, waits)]
    if wait.record is None:
        raise Diverged(f"the select {name!r} has changed its winner {wait.name!r}; restore it")
    value = wait.result()
    return value if isinstance(value, StepFailed) else (wait.name, value)


async def withdraw(activation: Activation, ask: Asking) -> None:
    """Cancels an open ask's requests, and waits until they have ended."""
    await _arrive(activation, [ask])
    ask.withdraw()
    replay = activation.replay
    if ask.record is None:
        await _take_over(activation, ask.name, [ask])
        _suspend(activation, [ask], cancel_requests=True)
    replay.has_reached_wait |= ask.name in replay.open_waits
    if ask.record and any(answer.outcome == "timeout" for answer in ask.record.answers):
        raise Unstorable(
            f"the ask {ask.name!r} has timed out, so `cancel` cannot wait for its requests; "
            "instead of giving it a timeout, race it against a sleep in wf.select"
        )


async def _arrive(activation: Activation, waits: Sequence[Wait]) -> None:
    for wait in waits:
        if wait.has_begun:
            activation.check_place(wait.name, wait.kind)
        else:
            check_name(wait.name, "a wait")
            activation.claim(wait.name, wait.kind)
            wait.begin()
    await activation.steps.races.abandon_losers()
    await activation.steps.races.hand_over_failures(not activation.replay.has_reached_wait)
    if any(wait.kind != "ask" for wait in waits):
        activation.replay.end_shield()


async def _take_over(activation: Activation, name: str, waits: Sequence[Wait]) -> None:
    """Makes these waits the only operation, and checks that the run has come this far."""
    replay = activation.replay
    await activation.become_only_operation(name)
    replay.has_reached_wait |= any(wait.name in replay.open_waits for wait in waits)
    activation.steps.fit.check_reached_wait(
        f"the new {waits[0].kind} {waits[0].name!r} would begin"
    )


async def _finish_all(activation: Activation, waits: list[Wait]) -> None:
    await _arrive(activation, waits)
    if all(it.record and it.name not in activation.replay.open_waits for it in waits):
        return
    await _take_over(activation, waits[0].name, waits)
    for wait in waits:
        if wait.record is None:
            await wait.poll()
    if unfinished := [wait for wait in waits if wait.record is None]:
        _suspend_unless_cancelled(activation, unfinished)
    for wait in unfinished:
        wait.cancel()
    activation.replay.active_wait = None


async def _race_waits(activation: Activation, name: str, waits: list[Wait]) -> Record:
    await _take_over(activation, name, waits)
    winner = None
    for wait in waits:
        if wait.record is None:
            await wait.poll()
        if wait.is_ready or (wait.record and wait.record.state != "cancelled"):
            winner = wait if wait.record else None
            break
    unfinished = [wait for wait in waits if wait.record is None]
    if not (winner or unfinished or activation.replay.is_cancelling):
        winner = waits[0]
    if winner:
        new = NewRecord(name, "select", Raw(json.dumps(winner.name)))
        new.losers = [wait.describe() for wait in unfinished]
    else:
        _suspend_unless_cancelled(activation, unfinished)
        new = NewRecord(name, "select", cancelled=True)
    activation.replay.add(new)
    activation.replay.active_wait = None
    return Record(name, "select", "succeeded" if winner else "cancelled", new.value)


async def _race_steps(
    activation: Activation, name: str, record: Record | None, steps: list[StepBranch]
) -> tuple[str, object]:
    if record:
        winner = steps[_winner_of(record, steps)]
        for loser in steps:
            if loser is not winner:
                loser.step.close()
        return winner.name, await _outcome_of(winner)
    tasks = {asyncio.ensure_future(_outcome_of(step)): step.name for step in steps}
    try:
        for finished in asyncio.as_completed(tasks):
            if not isinstance(value := await finished, StepFailed):
                break
        else:
            value = _first_failure([task.result() for task in tasks])
        first = next(task for task in tasks if task.done() and task.result() is value)
    finally:
        # The next effect waits for the losers. Waiting here would let other results overtake.
        for task in tasks:
            task.cancel()
    activation.replay.add(NewRecord(name, "select", Raw(json.dumps(tasks[first]))))
    return tasks[first], value


def _suspend_unless_cancelled(activation: Activation, waits: list[Wait]) -> None:
    replay = activation.replay
    if any(wait.is_ready for wait in waits) or not replay.is_cancelling:
        _suspend(activation, waits)
    # They stay open, so that a compensation never overlaps the work that it undoes.
    if asks := [it for it in waits if it.kind == "ask" and it.name in replay.sent_asks]:
        _suspend(activation, asks, cancel_requests=True)


def _suspend(
    activation: Activation, waits: Sequence[Wait], cancel_requests: bool = False
) -> NoReturn:
    described = [wait.describe() for wait in waits]
    for wait in described:
        wait.cancel_requests = cancel_requests
    activation.suspend(waits[0].name, Turn("waiting", described[0], other_waits=described[1:]))


async def _outcome_of(branch: StepBranch) -> object:
    try:
        return await branch.step
    except StepFailed as failure:
        return failure


def _first_failure(results: Sequence[object]) -> StepFailed | None:
    failures = [it for it in results if isinstance(it, StepFailed)]
    return min(failures, key=lambda it: not isinstance(it, StepCancelled), default=None)


def _winner_of(select: Record, branches: Sequence[Branch]) -> int:
    name, names = decode(select.name, json.loads, select.value), [it.name for it in branches]
    if name not in names:
        raise Diverged(
            f"the select {select.name!r} was won by {name!r}, which is no longer a branch; "
            "restore it, or guard the change with `patched`"
        )
    return names.index(name)
