"""A ticket is a reply token that lets a later handler answer an open request."""

import re
import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from datetime import UTC, datetime
from typing import Any, Generic, Self, get_args

from pydantic import GetCoreSchemaHandler
from pydantic_core import CoreSchema, core_schema
from typing_extensions import TypeVar

from .errors import BadTicket

_Reply = TypeVar("_Reply", default=Any)

# The ticket of an event for which nobody waits.
VOID = "t1.void"

# The name of the request with its checksum, and the deadline in milliseconds since 1970.
_FORM = re.compile(r"t1\.([A-Za-z0-9_-]{35})(?:\.([0-9]{1,20}))?")
_NAME_BYTES = 22
_LAST_MS = 253_402_300_799_000


class Ticket(str, Generic[_Reply]):
    """A reply token for an open request. Create it with `Cx.ticket`, and pass it to `Cx.reply_to`.

    Example:
        class Placed(tidings.Event, topic="orders", type="order.placed.v1", key="order_id"):
            order_id: str
            ticket: tidings.Ticket[Receipt]

    A ticket is a string, so you can also store it in state or a database column.
    `Ticket[Receipt](text)` parses it, and raises `BadTicket` if it is invalid. It is not a secret,
    because only the services that it was created for can answer it.
    """

    def __new__(cls, text: str) -> Self:
        """Validates the string."""
        if text != VOID and not _is_intact(text):
            raise BadTicket("the string is not a ticket, or was modified in transit")
        return super().__new__(cls, text)

    @property
    def deadline(self) -> datetime | None:
        """When the request expires, or `None` if nobody asked."""
        _, _, *deadline = self.split(".")
        if not deadline:
            return None
        return datetime.fromtimestamp(min(int(deadline[0]), _LAST_MS) / 1000, UTC)

    @property
    def _reply_type(self) -> Any:
        # Calling `Ticket[Receipt]` leaves that alias in this attribute.
        arguments = get_args(getattr(self, "__orig_class__", None))
        return arguments[0] if arguments else Any

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, _: GetCoreSchemaHandler) -> CoreSchema:
        return core_schema.no_info_after_validator_function(source, core_schema.str_schema())


def typed_ticket(reply_type: Any, text: str) -> Ticket[Any]:
    """A ticket whose replies are checked as values of this type."""
    return Ticket[reply_type](text)


def made_up_text() -> str:
    """The text of a ticket without a deadline, whose request no cluster has."""
    return _text_of(secrets.token_bytes(_NAME_BYTES))


def _is_intact(text: str) -> bool:
    """A node checks this too, but only after the transaction of an inbox has committed."""
    form = _FORM.fullmatch(text)
    if form is None or int(form[2] or 0) >= 2**64:
        return False
    return text.startswith(_text_of(urlsafe_b64decode(form[1] + "=")[:_NAME_BYTES]))


def _text_of(name: bytes) -> str:
    checked = name + _crc32c(name).to_bytes(4, "little")
    return "t1." + urlsafe_b64encode(checked).decode().rstrip("=")


def _crc_of_byte(crc: int) -> int:
    for _ in range(8):
        crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc


_CRC_TABLE = [_crc_of_byte(byte) for byte in range(256)]


def _crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = _CRC_TABLE[(crc ^ byte) & 0xFF] ^ crc >> 8
    return crc ^ 0xFFFFFFFF
