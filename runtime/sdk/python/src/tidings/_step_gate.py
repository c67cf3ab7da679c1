"""Hands step results to handler code one at a time, in the order in which the calls finished.

The next result waits until the handler's tasks have run as far as they can. Live and replayed
results pass the same gate, so `gather`, `wait` and `as_completed` see the same order in both.
"""

import asyncio
from contextvars import Context

from . import _tracing

# A task that never stops yielding must not hold up the results forever.
_TURNS_MAX = 256
# uvloop hides its ready callbacks, so this many turns count as idle there.
_BLIND_TURNS = 24


class Gate:
    """Serves one attempt in one event loop. A position is a step's rank in the finish order."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        # Handler code is still reacting to the latest result.
        self.is_settling = False
        self._loop = loop
        self._ready = getattr(loop, "_ready", None)
        # The handler's tasks and callbacks inherit this value, and the gate's own do not.
        self._owner = _tracing.handled.get()
        self._context = Context()
        self._context.run(_tracing.handled.set, ("", None))  # type: ignore[arg-type]
        # A step whose record is being committed holds its position without a future.
        self._queue: dict[int, asyncio.Future[None] | None] = {}
        self._idlers: list[asyncio.Future[None]] = []
        self._is_polling = False

    def is_quiet(self, guess: bool) -> bool:
        """Whether no other handler code is ready to run. An opaque loop takes the `guess`."""
        if self._ready is None:
            return guess
        # Another thread may append to the queue.
        for handle in self._ready.copy():
            if handle._context.get(_tracing.handled) is self._owner:
                return False
        return True

    def hold(self, position: int) -> None:
        """Keeps later results back until `leave`."""
        self._queue[position] = None

    async def wait_for_turn(self, position: int) -> None:
        """The caller must `leave` afterwards."""
        turn = self._queue[position] = self._loop.create_future()
        self._poll_soon()
        await turn

    def leave(self, position: int) -> None:
        self._queue.pop(position, None)
        if self._queue:
            self._poll_soon()

    async def idle(self) -> None:
        """Returns once handler code is idle, and there is no result to hand over."""
        idler = self._loop.create_future()
        self._idlers.append(idler)
        self._poll_soon()
        await idler

    def settle(self) -> None:
        """Notes that handler code gets a step's outcome."""
        self.is_settling = True
        self._poll_soon()

    def _poll_soon(self, n_turns: int = 0) -> None:
        if not self._is_polling:
            self._is_polling = True
            self._loop.call_soon(self._poll, n_turns, context=self._context)

    def _poll(self, n_turns: int) -> None:
        self._is_polling = False
        if n_turns < _TURNS_MAX and not self.is_quiet(guess=n_turns >= _BLIND_TURNS):
            return self._poll_soon(n_turns + 1)
        self.is_settling = False
        turn = self._queue[min(self._queue)] if self._queue else None
        if turn and not turn.done():
            turn.set_result(None)
            return self.settle()
        idlers, self._idlers = self._idlers, []
        for idler in idlers:
            if not idler.done():
                idler.set_result(None)
