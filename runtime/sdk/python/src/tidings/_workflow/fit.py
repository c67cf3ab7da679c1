"""Finds the recorded operations that a function has not reached, and that forbid a new effect."""

import math
from collections.abc import Iterable
from typing import NamedTuple

from .._protocol import end_of
from .._step_values import input_hash
from .._wire import Step
from ..failure import Diverged
from .replay import Replay

PATCH_HASH = input_hash("tidings.patch")


class Progress(NamedTuple):
    """The latest-finished step whose result the function has got. It has passed all before it."""

    position: float = -math.inf
    end_ms: int = 0


class Fit:
    """`rows` are the steps that earlier attempts of the event have recorded."""

    def __init__(self, replay: Replay, rows: Iterable[Step]) -> None:
        self.progress = Progress()
        # The new steps that may not fit, each with the progress at its call. They hold back later
        # ones, because a renamed step could otherwise lose a race that it had won.
        self.new_steps: dict[str, Progress] = {}
        self._replay = replay
        self._rows = list(rows)
        journal = [it for it in replay.records.values() if it.kind == "step"]
        # The journal's steps finished before those of the event, whose positions start at 0.
        self.positions = {it.name: at for at, it in enumerate(journal, -len(journal))}
        answers = [(it.name, it.value) for it in journal if it.input_hash == PATCH_HASH]
        answers += [(it.name, it.result) for it in self._rows if it.input_hash == PATCH_HASH]
        self._patches = [name for name, answer in answers if bytes(answer) == b"true"]

    def check_reached_wait(self, action: str, is_step: bool = False) -> None:
        if (wait := self._replay.info.wait) and not self._replay.has_reached_wait:
            step = self._unreached_in_journal(self.progress)
            if step in self._patches and (skipped := self.find_skipped_patch(action)):
                raise skipped
            place = f"recorded step {step!r}" if step else f"open {wait.kind} {wait.name!r}"
            raise _misfit(action, place, is_step)

    def find_misfit(self) -> Diverged | None:
        """The error of the first new step that skips a recorded step or patch."""
        for name, progress in self.new_steps.copy().items():
            action = f"the new step {name!r} would run"
            if skipped := self.find_skipped_patch(action):
                return skipped
            if step := self.unreached_step(progress):
                return _misfit(action, f"recorded step {step!r}", is_step=True)
            self.new_steps.pop(name, None)
        return None

    def find_skipped_patch(self, action: str) -> Diverged | None:
        for patch in self._patches:
            if patch not in self._replay.names:
                return Diverged(
                    f"{action}, but the function has not reached the recorded patch {patch!r}; "
                    "deploy code that calls `patched` or `deprecate_patch` with that name"
                )
        return None

    def pass_inner_steps(self, added: Step) -> None:
        """An added step's result shows no progress, except past the steps that it may contain."""
        span = range(added.started_ms, end_of(added))
        self._rows = [row for row in self._rows if row.started_ms not in span]

    def unreached_step(self, progress: Progress, of_any_state: bool = False) -> str | None:
        # In a restarted run, no open wait shows that the function has passed the journal.
        if not self._replay.info.wait and (step := self._unreached_in_journal(progress)):
            return step
        for row in self._rows:
            counts = of_any_state or row.state in ("succeeded", "running") or row.outcome_unknown
            if counts and row.started_ms >= progress.end_ms and row.name not in self._replay.names:
                return row.name
        return None

    def _unreached_in_journal(self, progress: Progress) -> str | None:
        ahead = (name for name, at in self.positions.items() if at > progress.position)
        return next((name for name in ahead if name not in self._replay.names), None)


def _misfit(action: str, unreached: str, is_step: bool) -> Diverged:
    added = ", or mark the new step with `added=True` if it repeats no effect" if is_step else ""
    return Diverged(
        f"{action}, but the function has not reached the {unreached}; "
        f"restore it, or guard the change with `patched`{added}"
    )
