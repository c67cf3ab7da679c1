"""Reads the answers that an event stands for, and decodes their requests and replies."""

from dataclasses import dataclass
from functools import partial
from typing import Any, get_args

import msgspec

from ._protocol import EndedAsk
from ._wire import AnswerItem, AnswersPage
from .answers import Answer, AnswerOutcome, AnswerPages, Answers, Page
from .cx import Cx
from .event import Request, declaration_of, decode_reply
from .failure import UnlistedRequest, Unstorable, describe

_OUTCOMES: dict[str, AnswerOutcome] = {outcome: outcome for outcome in get_args(AnswerOutcome)}


@dataclass(frozen=True, slots=True)
class AnswersType:
    """The annotation `Answers[A | B]` or `AnswerPages[A | B]`."""

    requests: frozenset[type[Request[Any]]]
    is_paged: bool

    def __str__(self) -> str:
        names = " | ".join(sorted(request.__name__ for request in self.requests))
        return f"{'AnswerPages' if self.is_paged else 'Answers'}[{names}]"

    def by_type(self) -> dict[str, type[Request[Any]]]:
        """Raises `PlanError` for a class that is no event."""
        return {declaration_of(request).type: request for request in self.requests}


class AnswerReader:
    """Makes the argument of one call."""

    def __init__(self, annotation: AnswersType, ended: EndedAsk, cx: Cx) -> None:
        self._is_paged = annotation.is_paged
        self._requests = annotation.by_type()
        self._ended = ended
        self._cx = cx
        self._context = b"null"

    async def read(self) -> Answers[Any] | AnswerPages[Any]:
        first = self._cx._delivery.answers or await self._fetch(0, is_blocking=False)
        self._context = bytes(first.context) or self._context
        page = self._decode_page(first)
        answers = page.answers
        if self._is_paged:
            pages = AnswerPages(answers)
            pages._first = page
            return pages
        while page.read_next:
            page = await page.read_next(False)
            answers._answers += page.answers
            answers._has_erased |= page.answers._has_erased
        return answers

    async def _read_page(self, start: int, is_blocking: bool) -> Page[Any]:
        return self._decode_page(await self._fetch(start, is_blocking))

    async def _fetch(self, start: int, is_blocking: bool) -> AnswersPage:
        with self._cx._reading():
            client, timeout = self._cx._reader(is_blocking), self._cx._read_timeout()
            return await client._read_answers(self._cx.service, self._ended, start, timeout)

    def _decode_page(self, page: AnswersPage) -> Page[Any]:
        kept = [item for item in page.items if item.outcome != "erased"]
        with self._cx._reading():
            answers = Answers(map(self._decode, kept), is_late=self._ended.late is not None)
        answers._context = self._context
        answers._has_erased = len(kept) < len(page.items)
        return Page(answers, None if page.next is None else partial(self._read_page, page.next))

    def _decode(self, item: AnswerItem) -> Answer[Any]:
        model = self._requests.get(item.type)
        if model is None:
            raise UnlistedRequest(f"this handler does not accept answers to {item.type}")
        try:
            request = model.__pydantic_validator__.validate_json(bytes(item.data))
        except Exception as error:
            raise Unstorable(f"cannot decode the request {item.type} of the ask") from error
        outcome = _OUTCOMES.get(item.outcome, "unavailable")
        answer = Answer(
            request, outcome=outcome, error=item.error or "", service=item.service, index=item.index
        )
        if outcome == "replied":
            try:
                answer._reply = decode_reply(model, bytes(item.reply) or b"null")
            except Exception as error:
                answer.outcome, answer.error = "undecodable", describe(error)
        return answer


def parse_ended_ask(payload: bytes) -> EndedAsk:
    return msgspec.json.decode(payload, type=EndedAsk)
