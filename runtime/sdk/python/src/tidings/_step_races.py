"""Tells the losers of a race between steps from forgotten steps, and from those a timer dropped.

A replay repeats what another step's result has caused. It repeats a timer only if the step stays
unfinished, because a recorded result would beat any timer.
"""

import asyncio
from typing import Any

from ._step_attempt import Attempt, Frame, current_task
from .errors import ServiceError

# A call that swallows its cancellation notifies nobody, so waits for it poll at this interval.
_POLL_INTERVAL = 0.02


class Races:
    def __init__(self, attempt: Attempt) -> None:
        # The messages with which this library has cancelled the losers' tasks.
        self.abandoned: set[str] = set()
        self._attempt = attempt
        # The tasks that something was awaiting when another step's result arrived.
        self._losers: set[asyncio.Task[Any] | None] = set()
        self._is_abandoning = False
        # A step that a timer has dropped, and that a replay would not drop.
        self._dropped: str | None = None
        # The steps that were running when a timer dropped the named one. A replay would release
        # their results before that timer.
        self._overtaken: dict[Frame, str] = {}

    def note_winner(self, winner: Frame) -> None:
        if winner.parents:
            return
        self._note_if_left(winner)
        if not self._attempt.is_only(winner):
            rivals = [it for it in self._attempt.outermost if it.task not in self._losers]
            self._losers.update(it.task for it in rivals if it is not winner and it.is_awaited)

    def note_drop(self, frame: Frame) -> None:
        """Handler code has cancelled a step outside its call."""
        if self._is_timer_running():
            self._dropped = frame.name

    def note_abandoned(self, frame: Frame) -> None:
        """Handler code has cancelled a step that has no result."""
        if self._is_timer_running():
            others = (it for it in self._attempt.frames if not it.parents)
            self._overtaken |= dict.fromkeys(others, frame.name)

    async def admit(self, frame: Frame) -> None:
        """Returns once an outermost step's call cannot overlap one that was cancelled."""
        if self._is_abandoning:
            raise asyncio.CancelledError(self._describe(frame))
        await self.wait_for_cancelled(frame)
        self.check_timers(frame)

    async def wait_for_cancelled(self, own: Frame | None = None) -> None:
        def have_ended() -> bool:
            return not any(it.is_being_cancelled for it in self._attempt.outermost if it is not own)

        while not have_ended():
            await self._attempt.wait_until(have_ended, _POLL_INTERVAL)

    def check_timers(self, own: Frame | None = None, *, is_end: bool = False) -> None:
        """Raises an error that retries the attempt, if a replay might take another branch."""
        for frame, name in self._overtaken.items():
            if not (frame.abandoned or is_end):
                raise ServiceError(
                    f"a timer dropped the step {name!r} while {frame.name!r} was running, and a "
                    "replay would see them in another order; use the step's `timeout` option"
                )
        self._overtaken.clear()
        for frame in self._attempt.outermost:
            if frame is not own:
                self._note_if_left(frame)
        if self._dropped is not None:
            raise ServiceError(
                f"the handler stopped waiting for the step {self._dropped!r}, but a replay might "
                "not, and take another branch; use the step's `timeout` option instead of a timer"
            )

    async def abandon_losers(self) -> None:
        """Interrupts the steps that have lost a race, when the handler waits or ends."""
        attempt = self._attempt
        if attempt.is_only(None):
            return
        running = [it for it in attempt.outermost if not it.is_being_cancelled]
        # Any other task runs beside the steps, and may be joined with them.
        if attempt.is_handler(current_task()) and all(it.task in self._losers for it in running):
            self._is_abandoning = True
            try:
                while running:
                    for frame in running:
                        if frame.task and not frame.has_result:
                            frame.task.cancel(self._describe(frame))
                    await self.wait_for_cancelled()
                    await attempt.wait_until(self._has_handed_over)
                    await attempt.idle()
                    await self.hand_over_failures(is_replay=False)
                    running = [it for it in attempt.outermost if it.task]
            finally:
                self._is_abandoning = False
        await self.wait_for_cancelled()

    async def hand_over_failures(self, is_replay: bool) -> None:
        """Raises the failures that have waited for their siblings, so that none crosses a wait.

        Before a wait that is replayed, no new step may follow them.
        """
        attempt, was_abandoning = self._attempt, self._is_abandoning

        def is_done() -> bool:
            return bool(attempt.outermost) or not any(frame.has_result for frame in attempt.frames)

        self._is_abandoning |= is_replay
        try:
            while not is_done():
                await attempt.wait_until(is_done)
                await attempt.idle()
        finally:
            self._is_abandoning = was_abandoning

    def _is_timer_running(self) -> bool:
        """Whether handler code is reacting to something else than a step's result."""
        gate = self._attempt.gate
        return not (self._is_abandoning or (gate and gate.is_settling))

    def _has_handed_over(self) -> bool:
        return not any(it.has_result for it in self._attempt.outermost)

    def _note_if_left(self, frame: Frame) -> None:
        """`asyncio.wait` and `shield` stop waiting at their timeout, but cancel nothing."""
        is_left = frame.was_awaited and not frame.is_awaited and frame.task not in self._losers
        if is_left and not (frame.abandoned or frame.is_being_cancelled):
            self._dropped = frame.name

    def _describe(self, frame: Frame) -> str:
        message = (
            f"the step {frame.name!r} lost a race, and was abandoned when the function reached "
            "a wait or its end; await it before that"
        )
        self.abandoned.add(message)
        return message
