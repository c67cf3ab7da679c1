"""The errors that the library raises."""

from collections.abc import Mapping


class TidingsError(Exception):
    """The base of all errors of the library."""


class PlanError(TidingsError):
    """An event type or a service is declared in a way that cannot work."""


class ServiceError(TidingsError):
    """A service is not running, or has kept crashing for longer than its `escalate_after`."""


class TransactionError(TidingsError):
    """A database transaction is missing, has ended too early, or lacks the tables of tidings."""


class UnreadableState(TidingsError):
    """A stored state or entry has a newer version than this program, or does not fit its type."""


class BadTicket(TidingsError, ValueError):
    """A text is no ticket, or was changed on its way."""


class Refused(TidingsError):
    """A node has refused a request, and would refuse it again.

    Attributes:
        status: The HTTP status.
        code: The stable code, such as `T0129`. It is empty if a proxy has answered.
        fields: The fault of each field that breaks a schema, by pointers such as `#/data/grams`.
        follows_unknown_outcome: An earlier attempt of the request may have been carried out.
    """

    follows_unknown_outcome = False

    def __init__(
        self, message: str, status: int = 0, code: str = "", fields: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.fields = fields or {}


class Unavailable(TidingsError):
    """No node has confirmed a request in time, or another dependency is down.

    A handler can raise it too. Its event then comes again every few seconds and uses no attempt,
    however long that lasts, and `tidings status` shows the message.

    Attributes:
        is_outcome_unknown: A node may have carried out the request.
        event_ids: The ids of the events that were sent. A repeat with these ids stores them only
            once, for as long as the topic remembers ids: ten minutes, or less under heavy traffic.
    """

    def __init__(self, message: str, is_outcome_unknown: bool = True) -> None:
        super().__init__(message)
        self.is_outcome_unknown = is_outcome_unknown
        self.event_ids: list[str] = []


class TooManyRequests(Unavailable):
    """Until the timeout, the nodes have had no capacity for a request; the message names the limit.

    For `ask`, this caller may have its whole quota of open requests, which end with their answers.
    """


class AskedByHandler(TidingsError):
    """A handler, or a task that it has started, wants to wait for a reply. Nothing was sent.

    A handler asks with `cx.ask`, and gets the answer as an event.
    """


class AskError(TidingsError):
    """The event of an `ask` is stored, but the caller gets no usable reply.

    Attributes:
        event_id: The id of the stored event.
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
    """The event is not handled yet. `wait_for_reply` takes its id and offset, and waits longer."""


class NoReply(AskError):
    """The service has settled the event without a reply."""


class AskExpired(AskError):
    """The handler has taken a ticket, and nobody has answered it before its deadline."""


class DeadLettered(AskError):
    """The event has become a dead letter."""


class AskCancelled(AskError):
    """The event was cancelled before its handler had finished."""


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
    """The run finished more than a day ago, or never started.

    Its start may have been skipped, or deduplicated because another key had used the same ID.
    """


class RunTimeout(RunError):
    """The run has not finished yet. It continues, so you can wait again."""
