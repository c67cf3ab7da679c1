"""A handle lets a client follow, signal and cancel one workflow run."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Generic, Protocol, Self

from ._protocol import RUN_HEADER, token_of
from ._wire import Cancellation, RunResult, RunStatus
from .cancellation import Cancelled, EventRef
from .duration import Duration
from .errors import RunCancelled, RunError, RunFailed, RunTimeout
from .event import Event, Reply, decode_reply, key_of, new_id
from .failure import describe


@dataclass(frozen=True, slots=True)
class RunRef:
    """Names a run, and holds the logic that both kinds of handles share."""

    service: str
    start_type: type[Event]
    key: str
    id: str

    @classmethod
    def of_start(cls, service: str, event: Event, id: str | None) -> Self:
        """Raises `ValueError` if the event has no key."""
        if not (key := key_of(event)):
            raise ValueError(f"{type(event).__name__} needs a key to start a workflow")
        return cls(service, type(event), key, id or new_id())

    def signal_headers(self, event: Event) -> dict[str, str]:
        """Raises `ValueError` if the event has another key."""
        if (key := key_of(event)) != self.key:
            raise ValueError(f"the signal's key is {key!r}, but the run's key is {self.key!r}")
        return {RUN_HEADER: token_of(self.id)}

    def decode(self, found: RunResult) -> Any:
        """The run's return value. Raises a `RunError` if there is none."""
        if found.status == "failed":
            raise RunFailed(self.key, self.id, f"failed: {found.error}")
        if found.status == "cancelled":
            raise RunCancelled(self.key, self.id, "was cancelled")
        if found.status != "completed":
            detail = f": {found.error}" if found.error else ""
            raise RunTimeout(self.key, self.id, f"is still {found.status}{detail}")
        try:
            return decode_reply(self.start_type, bytes(found.result) or b"null")
        except ValueError as error:
            reason = f"completed, but its result cannot be decoded: {describe(error)}"
            raise RunError(self.key, self.id, reason) from error


class _AsyncClient(Protocol):
    async def publish(
        self, event: Event, *, id: str | None, headers: Mapping[str, str]
    ) -> EventRef: ...

    async def _cancel(self, service: str, request: Cancellation) -> Cancelled: ...

    async def _read_run(self, run: RunRef, timeout: Duration | None) -> RunResult: ...


class _BlockingClient(Protocol):
    def publish(self, event: Event, *, id: str | None, headers: Mapping[str, str]) -> EventRef: ...

    def _cancel(self, service: str, request: Cancellation) -> Cancelled: ...

    def _read_run(self, run: RunRef, timeout: Duration | None) -> RunResult: ...


class RunHandle(Generic[Reply]):
    """One run, from `AsyncClient.start_workflow` or `AsyncClient.workflow_run`.

    Attributes:
        key: The start event's key.
        id: The start event's ID. Store both to find the run from another process.
    """

    def __init__(self, client: _AsyncClient, run: RunRef) -> None:
        self.key = run.key
        self.id = run.id
        self._client = client
        self._run = run

    async def result(self, timeout: Duration | None = None) -> Reply:
        """Waits for the run's return value, which is kept for the workflow's `keep_for`.

        Raises `RunFailed`, `RunCancelled` or `RunNotFound`. After `timeout`, by default the
        client's, it raises `RunTimeout` and the run continues. A handler cannot wait for a run, and
        gets `AskedByHandler`.
        """
        result: Reply = self._run.decode(await self._client._read_run(self._run, timeout))
        return result

    async def status(self) -> RunStatus:
        """The current status, such as `waiting` or `paused`. Raises `RunNotFound`."""
        return (await self._client._read_run(self._run, 0)).status

    async def signal(self, event: Event, *, id: str | None = None) -> EventRef:
        """Publishes an event that only this run can receive, even while it is queued.

        Raises `ValueError` if the event has a different key. To get a reply, use `AsyncClient.ask`.
        """
        return await self._client.publish(event, id=id, headers=self._run.signal_headers(event))

    async def cancel(self, *, force: bool = False) -> Cancelled:
        """Raises `StepCancelled` inside the run, so that it can compensate.

        The outcome is `cancelling`, or `too_late` for a finished run. An operator can pass
        `force=True` to end the run without calling its function. Raises `Refused` if the run is
        unknown or its workflow is not `cancellable`.
        """
        request = Cancellation(key=self.key, run=self.id, force=force)
        return await self._client._cancel(self._run.service, request)


class BlockingRunHandle(Generic[Reply]):
    """A `RunHandle` whose methods block, from `Client.start_workflow` or `Client.workflow_run`."""

    def __init__(self, client: _BlockingClient, run: RunRef) -> None:
        self.key = run.key
        self.id = run.id
        self._client = client
        self._run = run

    def result(self, timeout: Duration | None = None) -> Reply:
        """Waits for the run's return value; see `RunHandle.result`."""
        result: Reply = self._run.decode(self._client._read_run(self._run, timeout))
        return result

    def status(self) -> RunStatus:
        """The current status; see `RunHandle.status`."""
        return self._client._read_run(self._run, 0).status

    def signal(self, event: Event, *, id: str | None = None) -> EventRef:
        """Publishes an event that only this run can receive; see `RunHandle.signal`."""
        return self._client.publish(event, id=id, headers=self._run.signal_headers(event))

    def cancel(self, *, force: bool = False) -> Cancelled:
        """Cancels the run, which can compensate; see `RunHandle.cancel`."""
        request = Cancellation(key=self.key, run=self.id, force=force)
        return self._client._cancel(self._run.service, request)
