"""A handle is a workflow's sleep, receive or ask, which can be awaited alone or with others."""

from collections.abc import Awaitable, Coroutine, Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass
from inspect import CORO_CLOSED, getcoroutinestate
from typing import Any, Generic, TypeVar
from weakref import ref

from ._blocking_io import complete
from ._workflow.activation import Activation
from ._workflow.branches import Branch, StepBranch, wait_for_all, wait_for_first, withdraw
from ._workflow.waits import Asking, Wait
from .failure import Unstorable

_Key = TypeVar("_Key", covariant=True)
_Result = TypeVar("_Result", covariant=True)

_BRANCHES_MAX = 64


@dataclass(frozen=True)
class Selected(Generic[_Key, _Result]):
    """The winner of a `select`: its key in the branches, and its result."""

    name: _Key
    value: _Result


class Handle(Coroutine[Any, Any, _Result]):
    """A wait that starts when it is first awaited, or used in `select` or `join`.

    It can be awaited again. A handle that is never used pauses the run, as a missing `await`.
    """

    def __init__(self, activation: Activation, wait: Wait) -> None:
        self._activation = activation
        self._wait = wait
        self._latest: Coroutine[Any, Any, _Result] | None = None
        activation.replay.unused[wait.name] = (wait.kind, ref(self))

    def result(self) -> _Result:
        """Takes the place of `await` in a blocking workflow."""
        return complete(self._await())

    def __await__(self) -> Generator[Any, Any, _Result]:
        return self._await().__await__()

    def send(self, value: Any) -> Any:
        """With `throw` and `close`, this lets a task run the handle."""
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:  # noqa: D102
        return self._coroutine.throw(*error)

    def close(self) -> None:  # noqa: D102
        self._use()
        self._coroutine.close()

    @property
    def _coroutine(self) -> Coroutine[Any, Any, _Result]:
        if self._latest is None or getcoroutinestate(self._latest) == CORO_CLOSED:
            self._latest = self._await()
        return self._latest

    def _use(self) -> Wait:
        self._activation.replay.unused.pop(self._wait.name, None)
        return self._wait

    async def _await(self) -> _Result:
        activation, wait = self._activation, self._use()
        values: tuple[_Result] = await activation.perform(
            wait.name, lambda: wait_for_all(activation, [wait])
        )
        return values[0]


class AskHandle(Handle[_Result]):
    """The handle of `ask`, `ask_all` or `ask_all_settled`."""

    _wait: Asking

    def cancel(self) -> Coroutine[Any, Any, None]:
        """Cancels the open requests, and waits until they have ended or compensated.

        It does nothing if the ask has finished, and one that has not begun is never sent. Awaiting
        the ask afterwards returns the replies that came regardless, or raises `AskFailed`.
        """
        activation, ask = self._activation, self._wait
        self._use()
        return activation.start(ask.name, "cancellation of", lambda: withdraw(activation, ask))

    def blocking_cancel(self) -> None:
        """Like `cancel`, for a blocking workflow."""
        complete(self.cancel())


def select(
    activation: Activation, name: str, awaitables: Mapping[Any, Awaitable[Any]]
) -> Coroutine[Any, Any, Any]:
    """Implements `Workflow.select`."""

    async def first() -> object:
        if not awaitables:
            raise Unstorable(f"the select {name!r} has no branches")
        branches = _branches_of(activation, awaitables.values())
        result = await wait_for_first(activation, name, branches)
        if not isinstance(result, tuple):
            return result
        keys = {branch.name: key for key, branch in zip(awaitables, branches, strict=True)}
        return Selected(keys[result[0]], result[1])

    return activation.start(name, "select", first, _are_steps(awaitables.values()))


def join(activation: Activation, awaitables: Sequence[Awaitable[Any]]) -> Coroutine[Any, Any, Any]:
    """Implements `Workflow.join`."""

    def every() -> Awaitable[object]:
        return wait_for_all(activation, _branches_of(activation, awaitables))

    return activation.start("join", "call", every, _are_steps(awaitables))


def _are_steps(awaitables: Iterable[object]) -> bool:
    return not any(isinstance(awaitable, Handle) for awaitable in awaitables)


def _branches_of(activation: Activation, awaitables: Iterable[Any]) -> list[Branch]:
    branches: list[Branch] = []
    for awaitable in awaitables:
        if isinstance(awaitable, Handle):
            branches.append(awaitable._use())
        elif name := activation.steps.name_of(awaitable):
            branches.append(StepBranch(name, awaitable))
        else:
            raise Unstorable(
                "a branch of wf.select or wf.join must be a sleep, a receive, an ask or a step "
                "that has not started, and in a plain `def` a wait from `wf.handles`; for a longer "
                "branch, ask a child workflow"
            )
    if len(branches) > _BRANCHES_MAX or len({it.name for it in branches}) < len(branches):
        raise Unstorable(
            f"wf.select and wf.join take up to {_BRANCHES_MAX} branches with different names, "
            f"but got {len(branches)} from {branches[0].name!r} on; for many asks, use wf.ask_all"
        )
    return branches
