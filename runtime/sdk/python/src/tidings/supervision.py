"""Resources and tasks of a service, which start again with back-off after a crash."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from time import monotonic
from typing import Generic, Literal, TypeAlias, TypeVar

from .errors import ServiceError
from .failure import describe

log = logging.getLogger("tidings")

Value = TypeVar("Value")
Restart: TypeAlias = Literal["permanent", "transient", "temporary"]

_BACK_OFF_FIRST = 0.1
_BACK_OFF_MAX = 10.0
# A task that has run for so many seconds has recovered from its earlier crashes.
_STABLE_AFTER = 60.0


class Resource(Generic[Value]):
    """A value that is open while its service runs; see `Service.resource`."""

    _value: Value

    def __init__(self, generator: Callable[[], AsyncIterator[Value]]) -> None:
        self.name = generator.__name__
        self._manager = asynccontextmanager(generator)

    @property
    def value(self) -> Value:
        """The yielded value. Raises `ServiceError` if it is not open. A unit test can assign it."""
        try:
            return self._value
        except AttributeError:
            raise ServiceError(f"the resource {self.name} is not open") from None

    @value.setter
    def value(self, value: Value) -> None:
        self._value = value

    async def _open(self, stack: AsyncExitStack) -> None:
        self._value = await stack.enter_async_context(self._manager())
        stack.callback(delattr, self, "_value")


async def supervise(
    name: str,
    start: Callable[[], Awaitable[object]],
    restart: Restart,
    escalate_after: float,
    stable_after: float = _STABLE_AFTER,
) -> None:
    """Runs `start` as often as `restart` says. Raises `ServiceError` to escalate."""
    back_off, first_crash = _BACK_OFF_FIRST, None
    while True:
        began = monotonic()
        crash = await _crash_of(start)
        now = monotonic()
        if crash is None:
            first_crash = None
        else:
            log.error("%s has crashed: %s", name, describe(crash), exc_info=crash)
            if first_crash is None or now - began > stable_after:
                back_off, first_crash = _BACK_OFF_FIRST, now
            if now - first_crash >= escalate_after:
                raise ServiceError(f"{name} keeps crashing") from crash
        if restart == "temporary" or (restart == "transient" and crash is None):
            return
        await asyncio.sleep(back_off)
        back_off = min(2 * back_off, _BACK_OFF_MAX)


def is_cancelling() -> bool:
    """Whether this task was cancelled. Awaiting another cancelled task raises the same error."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


async def _crash_of(start: Callable[[], Awaitable[object]]) -> BaseException | None:
    try:
        await start()
    except asyncio.CancelledError as error:
        if is_cancelling():
            raise
        return error
    except Exception as error:
        return error
    return None
