"""The column `reply` of the inbox, from which a repeat of an event gets the replies of its ack.

The column has the plain reply. If the handler has used tickets, it has an object whose only field
`$tidings` has the fields `reply`, `reply_later` and `ticket_replies` of the ack.
"""

import msgspec
from msgspec import Raw, Struct

from .._protocol import EVENTS_BYTES_MAX
from .._wire import ABSENT, Delivery, Outcome, ReplyLater, TicketReply
from . import outbox

# The bytes that the reply to a ticket takes in a transaction besides its JSON and its key, at most.
_TICKET_REPLY_FIXED_BYTES = 256


class _Replies(Struct, omit_defaults=True):
    reply: Raw = ABSENT
    reply_later: ReplyLater | None = None
    ticket_replies: list[TicketReply] | None = None


class _Wrapped(Struct, forbid_unknown_fields=True):
    replies: _Replies = msgspec.field(name="$tidings")


def check_size(ack: Outcome, event: Delivery) -> None:
    """Raises `ValueError` if a node might refuse the ack, which it would do after the commit."""
    n_fixed = _TICKET_REPLY_FIXED_BYTES + len(event.key.encode())
    sizes = [len(it.reply) for it in ack.ticket_replies or ()] + [len(ack.reply or b"")]
    outbox.check_size("the replies", sum(sizes) + n_fixed * len(sizes), EVENTS_BYTES_MAX)


def to_column(ack: Outcome) -> str | None:
    """A plain reply that a reader might take for the wrapper is wrapped too."""
    plain = bytes(ack.reply).decode() if ack.reply else None
    if not (ack.reply_later or ack.ticket_replies or (plain and "$tidings" in plain)):
        return plain
    return outbox.to_json(
        _Wrapped(_Replies(ack.reply or ABSENT, ack.reply_later, ack.ticket_replies))
    )


def replay(column: str | None, event: Delivery) -> Outcome:
    """The ack of an event that has been handled before."""
    ack = Outcome(event.token, "ack")
    if column:
        stored = _unwrap(column) or _Replies(Raw(column))
        ack.ticket_replies = stored.ticket_replies
        if event.wants_reply and not event.given_up:
            ack.reply, ack.reply_later = stored.reply or None, stored.reply_later
    return ack


def _unwrap(column: str) -> _Replies | None:
    try:
        return msgspec.json.decode(column, type=_Wrapped).replies
    except msgspec.ValidationError:
        return None
