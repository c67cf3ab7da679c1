"""A service's resources and tasks, which restart with backoff after a crash."""

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from time import monotonic
from typing import Any, Generic, Literal, TypeAlias, TypeVar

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


class Supervisor:
    """Restarts the resources and tasks of one service. It raises `ServiceError` to escalate."""

    def __init__(self, service: str, escalate_after: float) -> None:
        self.is_stopping = False
        self.n_restarts = 0
        self._service = service
        self._escalate_after = escalate_after
        # For each name, the last error and the time from which it counts as overcome.
        self._crashes: dict[str, tuple[str, float]] = {}

    def crash_reason(self) -> str:
        """The last error of each part that has not recovered yet, as operators see it."""
        if not self._crashes:
            return ""
        return "; ".join(
            f"{name}: {error}"
            for name, (error, stable_at) in self._crashes.items()
            if monotonic() < stable_at
        )

    async def open(self, resource: Resource[Any], stack: AsyncExitStack) -> None:
        """Tries to open a resource until that succeeds. The stack closes it."""
        start = partial(resource._open, stack)
        await self.run(f"resource {resource.name}", start, "transient", stable_after=math.inf)

    async def run(
        self,
        name: str,
        start: Callable[[], Awaitable[object]],
        restart: Restart,
        stable_after: float = _STABLE_AFTER,
    ) -> None:
        """Runs `start` as often as `restart` says."""
        title, back_off, first_crash = f"the {name} of {self._service}", _BACK_OFF_FIRST, None
        while True:
            began = monotonic()
            crash = await _crash_of(start)
            now = monotonic()
            if crash is None:
                first_crash = None
                self._crashes.pop(name, None)
            else:
                log.error("%s has crashed: %s", title, describe(crash), exc_info=crash)
                if first_crash is None or now - began > stable_after:
                    back_off, first_crash = _BACK_OFF_FIRST, now
                self._crashes[name] = (describe(crash), now + back_off + stable_after)
            if self.is_stopping:
                # The code has caught its cancellation, or has failed while it cleaned up.
                raise asyncio.CancelledError
            if first_crash is not None and now - first_crash >= self._escalate_after:
                raise ServiceError(f"{title} keeps crashing") from crash
            if restart == "temporary" or (restart == "transient" and crash is None):
                return
            await asyncio.sleep(back_off)
            self.n_restarts += 1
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
    except (SystemExit, KeyboardInterrupt, GeneratorExit):
        raise
    except BaseException as error:
        return error
    return None
