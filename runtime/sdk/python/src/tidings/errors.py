"""The errors that the library raises."""

from collections.abc import Mapping


class TidingsError(Exception):
    """The base class for the library's errors."""


class PlanError(TidingsError):
    """An event type or service declaration is invalid."""


class ServiceError(TidingsError):
    """A service is not running, or has kept crashing for longer than its `escalate_after`."""


class TransactionError(TidingsError):
    """A database transaction is missing or ended too early, or the tidings tables do not exist."""


class UnreadableState(TidingsError):
    """A state, entry or change is newer than this program supports, or does not match its type."""


class BadTicket(TidingsError, ValueError):
    """A string is not a valid ticket, or was modified in transit."""


class Refused(TidingsError):
    """A node rejected the request, and retrying will not help.

    Attributes:
        status: The HTTP status.
        code: The stable error code, such as `T0129`. Empty if the response came from a proxy.
        fields: The error for each field that violates a schema, keyed by a pointer such as
            `#/data/grams`.
        follows_unknown_outcome: An earlier attempt may have taken effect.
    """

    follows_unknown_outcome = False

    def __init__(
        self, message: str, status: int = 0, code: str = "", fields: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.fields = fields or {}


class IdInUse(Refused):
    """An event with another type or key has recently used this ID, so nothing was stored.

    Give each event its own ID, and reuse an ID only to retry the same event.
    """


class Unavailable(TidingsError):
    """No node confirmed the request in time, or another dependency is down.

    A handler can raise it too. Its event then is redelivered every few seconds without using an
    attempt, for as long as the outage lasts, and `tidings status` shows the message.

    Attributes:
        is_outcome_unknown: A node may have executed the request.
        event_ids: The IDs of the events that were sent. A retry with these IDs is deduplicated for
            as long as the topic remembers ids: ten minutes, or less under heavy traffic.
    """

    def __init__(self, message: str, is_outcome_unknown: bool = True) -> None:
        super().__init__(message)
        self.is_outcome_unknown = is_outcome_unknown
        self.event_ids: list[str] = []


class TooManyRequests(Unavailable):
    """The nodes had no capacity for the request before the timeout. The message names the limit.

    For `ask`, this caller may have used up its quota of open requests. A request counts until it is
    answered.
    """


class AskedByHandler(TidingsError):
    """A handler, or work that it started, tried to wait for a reply. Nothing was sent.

    In a handler, use `cx.ask`, which delivers the answer as an event.
    """


class AskError(TidingsError):
    """An `ask` stored its event, but did not get a usable reply.

    Attributes:
        event_id: The ID of the stored event.
        offset: The offset of the stored event.
    """

    def __init__(self, event_id: str, offset: int, reason: str) -> None:
        super().__init__(event_id, offset, reason)
        self.event_id = event_id
        self.offset = offset
        self.reason = reason

    def __str__(self) -> str:
        return f"the event {self.event_id} is stored, but {self.reason}"


class AskTimeout(AskError):
    """The event has not been handled yet.

    Pass its ID and offset to `wait_for_reply` to keep waiting.
    """


class NoReply(AskError):
    """The service settled the event without a reply."""


class AskExpired(AskError):
    """The handler took a ticket, but nobody answered it before its deadline."""


class DeadLettered(AskError):
    """The event was dead-lettered."""


class AskCancelled(AskError):
    """The event was cancelled before its handler finished."""


class RequestFailed(AskError):
    """The request's workflow run failed, or the request was skipped or never answered by a run."""


class RunError(TidingsError):
    """A workflow run has no result to return.

    Attributes:
        key: The run's key.
        run_id: The run's ID.
    """

    def __init__(self, key: str, run_id: str, reason: str) -> None:
        super().__init__(key, run_id, reason)
        self.key = key
        self.run_id = run_id
        self.reason = reason

    def __str__(self) -> str:
        return f"the run {self.run_id!r} of the key {self.key!r} {self.reason}"


class RunFailed(RunError):
    """The run ended with an error."""


class RunCancelled(RunError):
    """The run was cancelled."""


class RunNotFound(RunError):
    """The run is no longer kept, or never started, as when its start was skipped."""


class RunTimeout(RunError):
    """The run has not finished yet. It continues, so you can wait again."""
