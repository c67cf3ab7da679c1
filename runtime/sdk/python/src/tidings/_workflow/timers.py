"""Finds the timers of `asyncio` around a wait, which would never fire once the run is suspended."""

import asyncio
from contextvars import ContextVar

from .._step_attempt import Attempt, current_frame, current_task

# The attempt whose workflow function contains the running code. Hooks are outside.
current_function = ContextVar[Attempt | None]("tidings_workflow", default=None)


def has_native_timer(attempt: Attempt) -> bool:
    """Whether a timer of the function could end the current task's wait. uvloop hides timers."""
    task = current_task()
    for timer in getattr(task and task.get_loop(), "_scheduled", ()):
        context = timer._context
        if timer._cancelled or context.get(current_function) is not attempt:
            continue
        owner = getattr(timer._callback, "__self__", None)
        if isinstance(owner, asyncio.Timeout) and getattr(owner, "_task", None) is task:
            return True
        # `wait_for`, `wait` and a race with `sleep` run the wait in a task of its own.
        is_asyncio = getattr(timer._callback, "__module__", "").startswith("asyncio.")
        if is_asyncio and not attempt.is_handler(task) and context.get(current_frame) is None:
            return True
    return False
