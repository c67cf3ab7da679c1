"""An ask's answers, which the asking key receives as one event."""

from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Generic, Literal, TypeAlias, TypeVar, cast, overload

from ._blocking_io import complete
from ._values import adapter_of, dump_any
from .event import Reply, Request
from .failure import Unstorable

_Request = TypeVar("_Request", bound=Request[Any], covariant=True)
_Chosen = TypeVar("_Chosen", bound=Request[Any])
_Context = TypeVar("_Context")

AnswerOutcome: TypeAlias = Literal[
    "replied",
    "no_reply",
    "dead_letter",
    "failed",
    "timeout",
    "expired",
    "unavailable",
    "undecodable",
    "cancelled",
]


@dataclass(slots=True, init=False)
class Answer(Generic[_Request]):
    """One request of an ask, with its outcome.

    In a test, create one with `Answer(request, reply)` or `Answer(request, outcome="timeout")`.

    Attributes:
        outcome: One of the following:
            `replied`: The handler replied.
            `no_reply`: The service settled the request without a reply.
            `dead_letter`: The request was dead-lettered.
            `failed`: The request's workflow run failed, or did not accept the request.
            `timeout`: The ask timed out first. The answer follows in a late event.
            `expired`: The handler took a ticket, but nobody answered it in time.
            `unavailable`: The answer is unknown, for example because the service unsubscribed.
            `undecodable`: The handler replied, but not with the request's reply type.
            `cancelled`: The request was cancelled before its handler finished.
        error: The dead letter's or failure's message, or why the reply could not be decoded.
        service: The service that was asked.
        index: The request's zero-based index in its ask.
    """

    request: _Request
    outcome: AnswerOutcome
    _reply: Any
    error: str
    service: str
    index: int

    def __init__(
        self,
        request: _Request,
        reply: object = None,
        *,
        outcome: AnswerOutcome = "replied",
        error: str = "",
        service: str = "",
        index: int = 0,
    ) -> None:
        self.request = request
        self.outcome = outcome
        self._reply = reply
        self.error = error
        self.service = service
        self.index = index

    @property
    def reply(self: "Answer[Request[Reply]]") -> Reply | None:
        """The reply, typed as its request declares, or `None` for any other outcome."""
        reply: Reply | None = self._reply
        return reply


class Answers(Sequence[Answer[_Request]]):
    """The answers to an ask, in request order. A handler receives them like an event.

    Example:
        @orders.on
        async def reserved(answers: tidings.Answers[Reserve], cx: tidings.Cx[Order]) -> None:
            cx.state.skus = [answer.request.sku for answer in answers if answer.reply]

    For several types, write `Answers[BookFlight | BookHotel]`. Each type can have only one handler
    per service. The library reads all answers before the call; `AnswerPages` reads them page by
    page. A request whose key was erased is omitted.

    Attributes:
        is_late: The ask already timed out, and these answers arrived afterward. Each is delivered
            once, so the handler can undo its effect.
    """

    def __init__(
        self,
        answers: Iterable[Answer[_Request]] = (),
        *,
        is_late: bool = False,
        context: object = None,
    ) -> None:
        self.is_late = is_late
        self._answers = list(answers)
        self._context = dump_any(context, "context")
        self._has_erased = False

    @overload
    def __getitem__(self, index: int) -> Answer[_Request]: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[Answer[_Request]]: ...

    def __getitem__(self, index: int | slice) -> Answer[_Request] | Sequence[Answer[_Request]]:
        return self._answers[index]

    def __iter__(self) -> Iterator[Answer[_Request]]:
        return iter(self._answers)

    def __len__(self) -> int:
        return len(self._answers)

    def __repr__(self) -> str:
        return f"Answers({self._answers!r}, is_late={self.is_late})"

    @property
    def have_all_replied(self) -> bool:
        """Whether every request got a reply in time; false for late or erased answers."""
        if self.is_late or self._has_erased:
            return False
        return all(answer.outcome == "replied" for answer in self)

    def of(self, request_type: type[_Chosen]) -> list[Answer[_Chosen]]:
        """The answers to the requests of one type."""
        chosen = [answer for answer in self if isinstance(answer.request, request_type)]
        return cast("list[Answer[_Chosen]]", chosen)

    def context(self, context_type: type[_Context]) -> _Context:
        """Returns the ask's `context`. Raises `Fatal` if it does not match the type."""
        try:
            context: _Context = adapter_of(context_type).validate_json(self._context)
        except ValueError as error:
            raise Unstorable("cannot decode the context of the ask") from error
        return context


@dataclass(frozen=True, slots=True)
class Page(Generic[_Request]):
    """Consecutive answers, and the way to the next ones, which is told whether it must block."""

    answers: Answers[_Request]
    read_next: Callable[[bool], Coroutine[Any, Any, "Page[_Request]"]] | None = None


class AnswerPages(Generic[_Request]):
    """The answers to an ask that is too large for memory, in pages of at most 1,000 answers.

    Example:
        @census.on
        async def counted(pages: tidings.AnswerPages[Count], cx: tidings.Cx[int]) -> None:
            async for answers in pages:
                cx.state += sum(answer.reply or 0 for answer in answers)

    A `def` handler writes `for answers in pages`. If a page cannot be read, the event is
    redelivered without using an attempt, even if the handler catches the error. A test passes its
    only page.

    Attributes:
        is_late: As in `Answers`.
    """

    def __init__(self, answers: Answers[_Request]) -> None:
        self.is_late = answers.is_late
        self._first = Page(answers)

    async def __aiter__(self) -> AsyncIterator[Answers[_Request]]:
        page = self._first
        yield page.answers
        while page.read_next:
            page = await page.read_next(False)
            yield page.answers

    def __iter__(self) -> Iterator[Answers[_Request]]:
        page = self._first
        yield page.answers
        while page.read_next:
            page = complete(page.read_next(True))
            yield page.answers

    def context(self, context_type: type[_Context]) -> _Context:
        """Returns the ask's `context`; see `Answers.context`."""
        return self._first.answers.context(context_type)
