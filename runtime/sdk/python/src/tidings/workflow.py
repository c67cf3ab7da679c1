"""A workflow is one function that can sleep, wait for events and ask other actors."""

import random
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from datetime import datetime, timedelta
from functools import partial, wraps
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Concatenate,
    Generic,
    Never,
    NoReturn,
    ParamSpec,
    TypeAlias,
    Unpack,
    overload,
)
from uuid import UUID

from pydantic import PlainSerializer
from typing_extensions import TypeVar

from ._blocking_io import complete
from ._workflow.activation import Activation
from ._workflow.waits import Asking, Receive, Sleep
from .client import ServiceRef, name_of_service
from .cx import Cx, StepOptions
from .duration import Duration
from .event import Event, RawEvent, Request
from .failure import AskFailed
from .handle import AskHandle, Handle, Selected, join, select
from .state import State

if TYPE_CHECKING:
    from .cx import _PlainResult

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")
# Without the bound, mypy would infer `Any` for a lambda that returns a coroutine.
_Plain = TypeVar("_Plain", bound="_PlainResult")
_Reply = TypeVar("_Reply")
_Key = TypeVar("_Key", bound=str)
_Second = TypeVar("_Second")
_Third = TypeVar("_Third")
_A = TypeVar("_A", bound=Event)
_B = TypeVar("_B", bound=Event, default=Never)
_C = TypeVar("_C", bound=Event, default=Never)

_Async: TypeAlias = Coroutine[Any, Any, _Result]
_Types: TypeAlias = (
    type[_A] | tuple[type[_A], type[_B]] | tuple[type[_A], type[_B], type[_C]] | list[type[_A]]
)
# All languages record a time as milliseconds since 1970.
_Time = Annotated[datetime, PlainSerializer(lambda time: round(time.timestamp() * 1000), int)]

_ASK_TIMEOUT = timedelta(days=90)


class WorkflowStepOptions(StepOptions, total=False):
    """The `StepOptions`, and one for deploys.

    Attributes:
        added: The step is new and replaces no other, so runs that have passed its place run it too.
    """

    added: bool


class _Context:
    _activation: Activation

    @property
    def key(self) -> str:
        """The start event's key."""
        return self._activation.cx.key

    @property
    def run_id(self) -> str:
        """The start event's ID, which `continue_as_new` keeps."""
        return self._activation.info.run

    def progress(self, done: float, total: float | None = None, message: str | None = None) -> None:
        """Shows operators how far a running step has come; see `Cx.progress`."""
        self._activation.cx.progress(done, total, message)

    def raise_if_cancelled(self) -> None:
        """Lets a blocking step notice a timeout or an interruption; see `Cx.raise_if_cancelled`."""
        self._activation.cx.raise_if_cancelled()


class Waits:
    """Creates a workflow's sleeps, receives and asks. Each is a `Handle`."""

    def __init__(self, activation: Activation) -> None:
        self._activation = activation

    def sleep(self, name: str, duration: Duration) -> Handle[None]:
        """Waits for a number of seconds or a `timedelta`.

        Like every wait, it keeps its original deadline across deploys, and raises `StepCancelled`
        if the run is cancelled.
        """
        return Handle(self._activation, Sleep(name, self._activation.replay, duration))

    def sleep_until(self, name: str, time: datetime) -> Handle[None]:
        """Waits until a timezone-aware time."""
        return Handle(self._activation, Sleep(name, self._activation.replay, time))

    @overload
    def receive(
        self,
        name: str,
        types: _Types[_A, _B, _C],
        *,
        timeout: None = None,
        until: None = None,
        where: Callable[[_A | _B | _C], object] | None = None,
    ) -> Handle[_A | _B | _C]: ...

    @overload
    def receive(
        self,
        name: str,
        types: _Types[_A, _B, _C],
        *,
        timeout: Duration | None = None,
        until: datetime | None = None,
        where: Callable[[_A | _B | _C], object] | None = None,
    ) -> Handle[_A | _B | _C | None]: ...

    def receive(
        self,
        name: str,
        types: object,
        *,
        timeout: Duration | None = None,
        until: datetime | None = None,
        where: Callable[[Any], object] | None = None,
    ) -> Any:
        """Returns the oldest matching signal, or `None` after the timeout.

        Example:
            decision = await wf.receive("decision", (Approve, Reject), timeout=timedelta(days=3))

        A signal is an event with the run's key and one of the workflow's `receives` types. Up to
        1,000 signals are buffered until a `receive` takes them or the run finishes.

        Args:
            types: An event class, a tuple of two or three, or a list of any length.
            timeout: Seconds or a `timedelta`. By default, the run waits forever.
            until: A fixed deadline with a time zone, instead of `timeout`. Signals published after
                it never match, so a loop can share one deadline even across an outage.
            where: A filter without side effects. Rejected signals stay buffered. Only a receive
                with a filter takes signals that an earlier run has left.
        """
        activation = self._activation
        wait = Receive(name, activation.replay, activation.signals, types, timeout, until, where)
        return Handle(activation, wait)

    def ask(
        self,
        name: str,
        service: str | ServiceRef,
        request: Request[_Reply],
        *,
        timeout: Duration = _ASK_TIMEOUT,
    ) -> AskHandle[_Reply]:
        """Sends a request and waits for its reply.

        Asking a workflow starts a child run. Raises `AskFailed` if the request fails, or if no
        reply arrives within `timeout`, which is at most 90 days. A timeout does not cancel it.

        Cancelling the run also cancels the request. The ask keeps waiting for its answer, so a
        compensation never overlaps the work that it undoes.
        """
        return self._ask(name, service, [request], timeout, _only_result)

    def ask_all(
        self,
        name: str,
        service: str | ServiceRef,
        requests: Iterable[Request[_Reply]],
        *,
        timeout: Duration = _ASK_TIMEOUT,
    ) -> AskHandle[list[_Reply]]:
        """Sends requests concurrently, and returns their replies in order.

        It waits for all answers, and then raises the first `AskFailed`, if any; see `ask`. The
        requests may total 1 MiB. Every replay must list them in the same order, so sort a set
        first.
        """
        return self._ask(name, service, requests, timeout, _all_replies)

    def ask_all_settled(
        self,
        name: str,
        service: str | ServiceRef,
        requests: Iterable[Request[_Reply]],
        *,
        timeout: Duration = _ASK_TIMEOUT,
    ) -> AskHandle[list[_Reply | AskFailed]]:
        """Like `ask_all`, but returns each failure in its place."""
        return self._ask(name, service, requests, timeout, list)

    def _ask(
        self,
        name: str,
        service: str | ServiceRef,
        requests: Iterable[Request[Any]],
        timeout: Duration,
        pick: Callable[[list[Any]], object],
    ) -> AskHandle[Any]:
        activation, service = self._activation, name_of_service(service)
        wait = Asking(name, activation.replay, activation.cx, service, requests, timeout, pick)
        return AskHandle(activation, wait)


class Workflow(_Context, Waits, Generic[State]):
    """The context of an `async def` workflow; see `Service.workflow`.

    A waiting run holds no worker. `sleep`, `receive` and the asks commit the run's journal and end
    the call. When the wait is over, the function runs again from the top, and each operation that
    has finished returns its recorded result. That leads to three rules:

    - Every operation needs a name of 1 to 128 bytes that is unique within the run, such as
      `f"charge {month}"`. A deploy can remove and reorder steps; see `patched` for the rest.
    - Code between operations runs many times. Put side effects in `step` or `once`, and use `now`,
      `random` and `uuid` instead of the standard library.
    - Steps can run concurrently and race, but combine waits only with `select` and `join`. Use a
      wait's `timeout` option: `asyncio.timeout` and `asyncio.sleep` are not durable.

    A broken rule pauses the key with an error that names the run, until you fix and resume it.
    A run that does not fit the deployed code pauses too, and resumes once fitting code returns.

    A wait ends the call by raising `Suspended`, so **`finally` and `with` blocks run at every
    wait**. Operations in such a block take effect only when the function really leaves it:

        try:
            await wf.sleep("rental", timedelta(days=7))
        finally:
            await wf.step("return", give_back)  # once, after the week or a cancellation

    Plain code in the block runs each time, so acquire locks and transactions inside a step.
    `finally` also runs for a bug that will be retried, so compensate in `except StepFailed`.
    """

    @overload
    def step(  # type: ignore[overload-overlap]
        self,
        name: str,
        call: Callable[[str], object],
        *,
        returns: type[_Result],
        input: object = ...,
        **options: Unpack[WorkflowStepOptions],
    ) -> _Async[_Result]: ...

    @overload
    def step(
        self,
        name: str,
        call: Callable[[str], Awaitable[_Result]],
        *,
        returns: object = ...,
        input: object = ...,
        **options: Unpack[WorkflowStepOptions],
    ) -> _Async[_Result]: ...

    @overload
    def step(
        self,
        name: str,
        call: Callable[[str], _Plain],
        *,
        returns: object = ...,
        input: object = ...,
        **options: Unpack[WorkflowStepOptions],
    ) -> _Async[_Plain]: ...

    def step(
        self,
        name: str,
        call: Callable[[str], object],
        *,
        returns: object = ...,
        input: object = ...,
        **options: Unpack[WorkflowStepOptions],
    ) -> Any:
        """Runs a call and records its result.

        It retries and fails exactly like `Cx.step`. `call` gets an idempotency key that is unique
        to the run and the name. At most 1,000 steps can run between two waits.
        """
        self.raise_if_cancelled()
        return self._activation.steps.run(name, call, returns, input, options)

    def select(
        self, name: str, branches: Mapping[_Key, Awaitable[_Result]]
    ) -> _Async[Selected[_Key, _Result]]:
        """Waits for the first of up to 64 handles, or of as many steps, and records the winner.

        Example:
            quote = wf.ask("quote", pricing, Quote(order=order))
            first = await wf.select("race", {"quote": quote, "late": wf.sleep("deadline", 3600)})
            if first.name == "late":
                await quote.cancel()

        If several are ready, the first listed wins. The winner's failure is raised. Losing handles
        can be awaited again: a sleep keeps its deadline, a receive has taken no signal, and an ask
        continues.

        Among steps, the first success wins, and the others are interrupted. A step cannot race a
        wait, because no signal or timer reaches a run while its step is running.
        """
        return select(self._activation, name, branches)

    @overload
    def join(
        self, a: Awaitable[_Result], b: Awaitable[_Second], /
    ) -> _Async[tuple[_Result, _Second]]: ...

    @overload
    def join(
        self, a: Awaitable[_Result], b: Awaitable[_Second], c: Awaitable[_Third], /
    ) -> _Async[tuple[_Result, _Second, _Third]]: ...

    @overload
    def join(self, *branches: Awaitable[_Result]) -> _Async[tuple[_Result, ...]]: ...

    def join(self, *branches: Awaitable[Any]) -> Any:
        """Waits for up to 64 handles and steps, and returns their values in order.

        The steps run first. Once every branch has ended, the first listed failure is raised.
        """
        return join(self._activation, branches)

    def reply(self, signal: Request[_Reply], reply: _Reply) -> _Async[None]:
        """Answers a request that `receive` returned.

        The reply is sent with the next wait or the run's end. If the run ends without replying,
        the caller gets `RequestFailed`.
        """
        return self._activation.reply(signal, reply)

    @overload
    def once(  # type: ignore[overload-overlap]
        self, name: str, change: Callable[[Cx[State]], object], *, returns: type[_Result]
    ) -> _Async[_Result]: ...

    @overload
    def once(
        self, name: str, change: Callable[[Cx[State]], Awaitable[_Result]], *, returns: object = ...
    ) -> _Async[_Result]: ...

    @overload
    def once(
        self, name: str, change: Callable[[Cx[State]], _Plain], *, returns: object = ...
    ) -> _Async[_Plain]: ...

    def once(
        self, name: str, change: Callable[[Cx[State]], object], *, returns: object = ...
    ) -> Any:
        """Reads or changes the key's state, and records the result.

        Example:
            cents = await wf.once("price", lambda cx: cx.state.cents)

        `change` can emit events, and in a service with `state=` use the state, maps and timers. It
        may be async. Its changes commit exactly once, with the next wait or the run's end. Until
        then a retry calls it again, so it must depend only on the state and on recorded values.

        It cannot contain or run concurrently with steps and waits, and the workflow cannot catch
        its errors. `returns` works as in `Cx.step`.
        """
        return self._activation.once(name, change, returns)

    def emit(
        self,
        name: str,
        event: Event | RawEvent,
        *,
        delay: Duration | None = None,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> _Async[None]:
        """Publishes an event with the next wait or the run's end.

        Takes the same options as `Cx.emit`.
        """
        emit = partial(Cx.emit, event=event, delay=delay, id=id, headers=headers)
        return self._activation.once(name, emit, Any, uses_state=False)

    def now(self, name: str) -> _Async[datetime]:
        """Records the cluster time, in UTC."""
        return self._activation.steps.value(name, self._now, _Time)

    def random(self, name: str) -> _Async[float]:
        """Records a random number from 0 up to, but excluding, 1."""
        return self._activation.steps.value(name, random.random, float)

    def uuid(self, name: str) -> _Async[UUID]:
        """Records a random UUID."""
        return self._activation.steps.value(name, uuid.uuid4, UUID)

    def patched(self, name: str) -> _Async[bool]:
        """Returns `False` in runs that passed this point before it existed.

        Example:
            if await wf.patched("cooling-off"):
                await wf.sleep("cool off", timedelta(days=1))

        Use it when a deploy replaces a step, or adds, removes or renames any other operation. The
        answer is recorded, and code without this call leaves a patched run to code that has it.
        """
        return self._activation.steps.patched(name)

    def deprecate_patch(self, name: str) -> _Async[object]:
        """Replaces `patched` in the deploy that deletes the old branch.

        A run that needs the old branch pauses. Drop the call once all runs that `patched` has
        answered are finished.
        """
        return self._activation.steps.deprecate_patch(name)

    def continue_as_new(self, event: Event) -> _Async[NoReturn]:
        """Restarts the function with an empty journal.

        A journal holds at most 10,000 records and 64 MiB, so an endless loop calls this regularly.
        `event` is the new input, with the same type and key. The run keeps its ID, its callers and
        its buffered signals. The call never returns, and operations in `finally` blocks don't run.
        If the function has caught a cancellation, the run ends as cancelled instead.
        """
        return self._activation.continue_as_new(event)

    def _now(self) -> datetime:
        now = self._activation.cx.now()
        return now.replace(microsecond=now.microsecond // 1000 * 1000)


def _blocking(
    method: Callable[Concatenate[Workflow[Any], _Arguments], _Async[_Result]],
) -> Callable[Concatenate[_Context, _Arguments], _Result]:
    """Keeps the method's types and docstring. Type checkers cannot do that for overloads."""

    @wraps(method)
    def call(self: _Context, /, *args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result:
        started = method(Workflow(self._activation), *args, **kwargs)
        # Outside an event loop, a step returns its result instead of a coroutine.
        return complete(started) if isinstance(started, Coroutine) else started

    return call


class BlockingWorkflow(_Context, Generic[State]):
    """The context of a plain `def` workflow, which runs in a thread.

    Example:
        @trials.workflow
        def trial(event: SignedUp, wf: tidings.BlockingWorkflow) -> None:
            wf.sleep("trial", timedelta(days=14))
            wf.step("end", lambda key: User.objects.filter(pk=wf.key).update(is_trial=False))

    It has the methods and rules of `Workflow`, without `await`. A waiting run holds no thread.
    `finally` and `with` blocks run at every wait, so put `transaction.atomic` inside a step.

    Attributes:
        handles: Creates waits without blocking, for `select` and `join`.
    """

    def __init__(self, activation: Activation) -> None:
        self._activation = activation
        self.handles = Waits(activation)

    sleep = _blocking(Workflow.sleep)
    sleep_until = _blocking(Workflow.sleep_until)
    ask = _blocking(Workflow.ask)
    ask_all = _blocking(Workflow.ask_all)
    ask_all_settled = _blocking(Workflow.ask_all_settled)
    reply = _blocking(Workflow.reply)
    emit = _blocking(Workflow.emit)
    now = _blocking(Workflow.now)
    random = _blocking(Workflow.random)
    uuid = _blocking(Workflow.uuid)
    patched = _blocking(Workflow.patched)
    deprecate_patch = _blocking(Workflow.deprecate_patch)
    continue_as_new = _blocking(Workflow.continue_as_new)

    @overload
    def step(
        self,
        name: str,
        call: Callable[[str], object],
        *,
        returns: type[_Result],
        input: object = ...,
        **options: Unpack[WorkflowStepOptions],
    ) -> _Result: ...

    @overload
    def step(
        self,
        name: str,
        call: Callable[[str], _Result],
        *,
        returns: object = ...,
        input: object = ...,
        **options: Unpack[WorkflowStepOptions],
    ) -> _Result: ...

    def step(
        self,
        name: str,
        call: Callable[[str], object],
        *,
        returns: object = ...,
        input: object = ...,
        **options: Unpack[WorkflowStepOptions],
    ) -> Any:
        """Runs a call and records its result; see `Workflow`."""
        self.raise_if_cancelled()
        return self._activation.steps.run(name, call, returns, input, options)

    @overload
    def receive(
        self,
        name: str,
        types: _Types[_A, _B, _C],
        *,
        timeout: None = None,
        until: None = None,
        where: Callable[[_A | _B | _C], object] | None = None,
    ) -> _A | _B | _C: ...

    @overload
    def receive(
        self,
        name: str,
        types: _Types[_A, _B, _C],
        *,
        timeout: Duration | None = None,
        until: datetime | None = None,
        where: Callable[[_A | _B | _C], object] | None = None,
    ) -> _A | _B | _C | None: ...

    def receive(
        self,
        name: str,
        types: Any,
        *,
        timeout: Duration | None = None,
        until: datetime | None = None,
        where: Callable[[Any], object] | None = None,
    ) -> Any:
        """Returns the oldest matching signal, or `None` after the timeout; see `Workflow`."""
        return self.handles.receive(name, types, timeout=timeout, until=until, where=where).result()

    def select(
        self, name: str, branches: Mapping[_Key, Handle[_Result]]
    ) -> Selected[_Key, _Result]:
        """Waits for the first of several `handles`, which cannot be steps; see `Workflow`."""
        selected: Selected[_Key, _Result] = complete(select(self._activation, name, branches))
        return selected

    @overload
    def join(self, a: Handle[_Result], b: Handle[_Second], /) -> tuple[_Result, _Second]: ...

    @overload
    def join(self, *branches: Handle[_Result]) -> tuple[_Result, ...]: ...

    def join(self, *branches: Handle[Any]) -> Any:
        """Waits for several `handles`, and returns their values in order; see `Workflow`."""
        return complete(join(self._activation, branches))

    @overload
    def once(
        self, name: str, change: Callable[[Cx[State]], object], *, returns: type[_Result]
    ) -> _Result: ...

    @overload
    def once(
        self, name: str, change: Callable[[Cx[State]], _Result], *, returns: object = ...
    ) -> _Result: ...

    def once(
        self, name: str, change: Callable[[Cx[State]], object], *, returns: object = ...
    ) -> Any:
        """Reads or changes the key's state, and records the result; see `Workflow`."""
        return complete(self._activation.once(name, change, returns))


def _only_result(results: list[object]) -> object:
    return results[0]


def _all_replies(results: list[object]) -> object:
    return next((it for it in results if isinstance(it, AskFailed)), results)
