"""An ask is a set of requests from one handler call, whose answers return as one event."""

from collections.abc import Iterable, Mapping
from typing import Any, Protocol, Self, TypeAlias

import msgspec

from . import _tracing
from ._values import dump_any
from ._wire import AskedRequest, NewAsk
from .client import ServiceRef, name_of_service
from .event import Request, declaration_of, encode
from .failure import Unstorable

# For each type of requests that a service has a handler of answers for, all types of that handler.
AnsweredTypes: TypeAlias = Mapping[str, frozenset[str]]

_CONTEXT_BYTES_MAX = 64 * 1024


class Asker(Protocol):
    """A `Cx`, as far as an ask needs it."""

    def _note_requests(self, ask: "Ask", service: str, requests: list[Request[Any]]) -> None: ...


class Ask:
    """The result of `Cx.ask` and `Cx.ask_all`. You can add requests until the handler returns.

    Example:
        cx.ask("flights", flight, timeout=60).add("hotels", hotel).add_all("cars", cars)

    A single handler must accept the answers to all of them:
    `Answers[BookFlight | BookHotel | BookCar]`.
    """

    __slots__ = ("_cx", "_headers", "_new", "_types")

    def __init__(
        self, cx: Asker, new: NewAsk, types: frozenset[str] | None, headers: Mapping[str, str]
    ) -> None:
        self._cx = cx
        self._new = new
        self._types = types
        self._headers = headers

    def add(self, service: str | ServiceRef, request: Request[Any]) -> Self:
        """Adds a request to the ask."""
        return self.add_all(service, [request])

    def add_all(self, service: str | ServiceRef, requests: Iterable[Request[Any]]) -> Self:
        """Adds several requests to the ask."""
        name, requests = name_of_service(service), list(requests)
        headers = {**_tracing.headers_of_span(), **self._headers}
        encoded = [self._encode(name, request, headers) for request in requests]
        self._cx._note_requests(self, name, requests)
        if encoded:
            self._new.requests += encoded
            self._new.type = None
        return self

    def _encode(self, service: str, request: Request[Any], headers: dict[str, str]) -> msgspec.Raw:
        try:
            new = encode(request, None, headers)
            asked = AskedRequest(service, new.topic, new.type, new.key, new.data, new.headers)
            encoded = msgspec.Raw(msgspec.json.encode(asked))
        except ValueError as error:
            raise Unstorable(f"the request {type(request).__name__} cannot be encoded") from error
        if self._types is not None and new.type not in self._types:
            raise Unstorable(
                f"the answer handler for {min(self._types)} does not accept answers to {new.type}; "
                "name all requests of an ask in its annotation, as in Answers[A | B]"
            )
        return encoded


def types_of_handler(
    service: str, answered: AnsweredTypes, request_type: type[Request[Any]] | None
) -> frozenset[str]:
    """The types of requests of the handler that gets an ask. Raises `Unstorable` without one."""
    if request_type:
        if types := answered.get(declaration_of(request_type).type):
            return types
        raise Unstorable(
            f"{service} has no handler of Answers[{request_type.__name__}]; add a handler whose "
            f"first parameter is `answers: tidings.Answers[{request_type.__name__}]`"
        )
    handlers = set(answered.values())
    if not handlers:
        raise Unstorable(
            f"{service} has no handler of Answers; add a handler whose first parameter is "
            "`answers: tidings.Answers[...]`, with the type of the requests"
        )
    if len(handlers) > 1:
        # Looking at the first request would hide this mistake until a list is empty.
        raise Unstorable(
            f"{service} has several handlers of Answers, so ask_all needs `request_type=`, "
            "which selects the handler even for an empty list"
        )
    return handlers.pop()


def encode_context(context: object) -> msgspec.Raw | None:
    """The JSON that returns with the answers. Raises `Unstorable`."""
    if context is None:
        return None
    try:
        encoded = dump_any(context, "context")
    except ValueError as error:
        raise Unstorable("the context of the ask cannot be encoded") from error
    if len(encoded) > _CONTEXT_BYTES_MAX:
        raise Unstorable(
            f"the context of the ask has {len(encoded)} bytes; the limit is {_CONTEXT_BYTES_MAX}"
        )
    return msgspec.Raw(encoded)
