"""Cancellation requests and their results."""

from dataclasses import dataclass
from typing import Literal, Protocol

from ._wire import Cancellation
from .key import Key, text_of_key


@dataclass(frozen=True, slots=True)
class Cancelled:
    """The result of a cancellation. Truthy if the outcome is `cancelled` or `cancelling`.

    Attributes:
        outcome: `too_late` if there was nothing to cancel, because the events were already settled.
            `outbox_behind` if nothing was cancelled and the event may still be in an outbox.
            `cancelling` if an event has recorded steps, and stays unsettled while its handler
            compensates. If that handler succeeds instead, its result is committed.
        count: The number of cancelled events.
        was_running: A handler was running, and is being interrupted. It may have had effects.
        refused: How many of the key's events and open ask requests continue because they are not
            `cancellable`.
        is_outbox_behind: An outbox is paused, failing or behind, so matching rows in it were not
            cancelled. Retry the cancellation once it has caught up.
        in_other_cells: How many of the `refused` requests were sent to other cells. Cancel those by
            their own keys.
        may_continue: The number of cancelling events and requests that already have a failed step.
            If the handler caught that failure, its later steps may be a compensation, so they all
            run unless an operator forces the cancellation.
    """

    outcome: Literal["cancelled", "cancelling", "too_late", "outbox_behind"]
    count: int = 0
    was_running: bool = False
    refused: int = 0
    is_outbox_behind: bool = False
    in_other_cells: int = 0
    may_continue: int = 0

    def __bool__(self) -> bool:
        return self.outcome in ("cancelled", "cancelling")


class EventRef(Protocol):
    """The place of a stored event, such as a `Published` or a `Cx`."""

    @property
    def topic(self) -> str:
        """The topic of the event."""

    @property
    def offset(self) -> int:
        """The position of the event in its topic."""


def of_event(event: EventRef | str, topic: str | None, force: bool = False) -> Cancellation:
    """The request that cancels one event."""
    if not isinstance(event, str):
        return Cancellation(event.topic, offset=event.offset, force=force)
    if not topic:
        raise ValueError(f"an ID is unique only within its topic, so {event!r} needs `topic=`")
    return Cancellation(topic, id=event, force=force)


def of_key(key: Key, topic: str | None, force: bool = False) -> Cancellation:
    """The request that cancels the unsettled events of a key."""
    return Cancellation(topic, key=text_of_key(key), force=force)
