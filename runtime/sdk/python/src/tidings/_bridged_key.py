"""Compares a key that a bridge could not check with the key that the event's type declares."""

from ._wire import Delivery
from .event import Event, key_of


class UnconfirmedKey(Exception):
    """A stateful handler must not run, because the event could change another key's state."""

    def __init__(self) -> None:
        super().__init__(
            "its key comes from a bridge, and is not the key field of its type; set the bridge's"
            " `key_from`, or, for a cell's ingress topic, make the publisher send that field as the"
            " message's key; then republish the event as"
            " docs/reference/bridges.md#keys-and-state shows"
        )


def check_bridged_key(delivery: Delivery, event: object) -> None:
    """Only a producer's own key is trusted without a key field. A subject is merely an address."""
    declared = key_of(event) if isinstance(event, Event) else None
    fits = declared == delivery.key if declared else delivery.unchecked_key == "producer"
    if not fits:
        raise UnconfirmedKey
