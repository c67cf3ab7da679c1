"""Registers the JSON Schemas of event types."""

import asyncio
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from time import monotonic
from urllib.parse import quote

import msgspec
from pydantic.json_schema import JsonSchemaMode

from ._blocking_io import complete
from ._json_schema import schema_of
from ._transport import Transport, no_slot, warn_once
from ._wire import Outcome, Response
from .errors import PlanError, Refused, Unavailable
from .event import Event, declaration_of

# The seconds for which transactions wait for the schema of a new type.
_OFFER_WAIT = 1.0
_OFFER_TIMEOUT = 15.0
# The error code of a schema that renames an optional field.
_RENAMED_FIELD = "T0326"


class _TypeOnTopic(msgspec.Struct):
    """The part of an encoded event that names its schema."""

    topic: str
    type: str


class Schemas(ABC):
    """Raises `Unavailable`, and `Refused` if a schema renames an optional field.

    Any other rejection is only logged, because events flow without a schema.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self.published: set[type[Event]] = set()
        # Why each type that renames a field must not be published, by topic and type.
        self._rejections: dict[tuple[str, str], Refused] = {}

    async def register_publisher(self, model: type[Event], deadline: float) -> None:
        """Registers each type once. A rejected type is tried again at each call."""
        if model in self.published:
            return
        declared = declaration_of(model)
        try:
            await self._put(model, declared.topic, "serialization", "", deadline)
        except Refused as rejection:
            self._rejections[declared.topic, declared.type] = rejection
            raise
        self._rejections.pop((declared.topic, declared.type), None)
        self.published.add(model)

    def check_outcomes(self, outcomes: Iterable[Outcome]) -> None:
        """Raises `Refused` if one of them emits or asks a rejected type."""
        if not self._rejections:
            return
        for outcome in outcomes:
            requests = [request for ask in outcome.asks or () for request in ask.requests]
            if turn := outcome.turn:
                losers = [wait for record in turn.records for wait in record.losers or ()]
                for wait in filter(None, [turn.wait, *turn.other_waits, *losers]):
                    requests += wait.requests
            for encoded in [*(outcome.emit or ()), *requests]:
                event = msgspec.json.decode(encoded, type=_TypeOnTopic)
                self._check(event.topic, event.type)

    @abstractmethod
    async def offer(self, *models: type) -> None:
        """Registers types for the outbox. If no node answers, that goes on in the background.

        Raises `Refused` if one of them is known to be rejected.
        """

    async def register_consumer(
        self, model: type[Event], topic: str, service: str, deadline: float
    ) -> None:
        """Raises `PlanError` if the handler would lose the value of a renamed field."""
        try:
            await self._put(model, topic, "validation", f"?service={service}", deadline)
        except Refused as rejection:
            raise PlanError(str(rejection)) from None

    @abstractmethod
    def cancel(self) -> None:
        """Ends the work in the background."""

    def _check(self, topic: str, event_type: str) -> None:
        if rejection := self._rejections.get((topic, event_type)):
            # A shared exception would collect the tracebacks of all callers.
            raise Refused(str(rejection), rejection.status, rejection.code)

    async def _try_to_register(self, model: type[Event], timeout: float) -> bool:
        """Returns whether a node has answered."""
        try:
            with suppress(Refused):
                await self.register_publisher(model, monotonic() + timeout)
        except Unavailable:
            return False
        return True

    async def _put(
        self, model: type[Event], topic: str, mode: JsonSchemaMode, query: str, deadline: float
    ) -> None:
        declared = declaration_of(model)
        path = f"/v1/topics/{quote(topic, safe='')}/schemas/{quote(declared.type, safe='')}{query}"
        put = partial(self._transport.request, "PUT", path, expected=Response, deadline=deadline)
        try:
            if declared.has_schema:
                await put(msgspec.json.encode(schema_of(model, mode)))
                return
        except Unavailable:
            raise
        except Exception as error:
            if isinstance(error, Refused) and error.code == _RENAMED_FIELD:
                raise
            # Besides a node, the model's own code for its schema can raise an error.
            warn_once(f"the schema of {declared.type} is not registered: {error}")
        # Otherwise the schemas of earlier versions would refuse the events of this version.
        with suppress(Refused):
            await put(b"true")


class AsyncSchemas(Schemas):
    """The callers in one event loop share one request for each type."""

    def __init__(self, transport: Transport) -> None:
        super().__init__(transport)
        self._requests: dict[type[Event], asyncio.Task[None]] = {}
        # Each registration for the outbox, with the time until which it is waited for.
        self._offered: dict[type[Event], tuple[asyncio.Task[None], float]] = {}

    async def register_publisher(self, model: type[Event], deadline: float) -> None:
        if model in self.published:
            return
        task = self._requests.get(model)
        if task is None or not _is_running_here(task):
            task = asyncio.create_task(super().register_publisher(model, deadline))
            self._requests[model] = task
            return await asyncio.shield(task)
        try:
            # The request may have a later deadline. If it fails, it gets a moment to say why.
            async with asyncio.timeout(deadline - monotonic() + 0.1):
                await asyncio.shield(task)
        except TimeoutError:
            raise no_slot() from None

    async def offer(self, *models: type) -> None:
        for model in models:
            if not issubclass(model, Event) or model in self.published:
                continue
            task, deadline = self._offered.get(model, (None, monotonic() + _OFFER_WAIT))
            if task is None or not _is_running_here(task):
                task = asyncio.create_task(self._register_until_answered(model))
                self._offered[model] = task, deadline
            if monotonic() < deadline:
                await asyncio.wait([task], timeout=deadline - monotonic())
            declared = declaration_of(model)
            self._check(declared.topic, declared.type)

    def cancel(self) -> None:
        for task in [*self._requests.values(), *(task for task, _ in self._offered.values())]:
            if _is_running_here(task):
                task.cancel()

    async def _register_until_answered(self, model: type[Event]) -> None:
        while not await self._try_to_register(model, _OFFER_TIMEOUT):
            pass


class BlockingSchemas(Schemas):
    """It starts a thread only while no node answers."""

    def __init__(self, transport: Transport) -> None:
        super().__init__(transport)
        self._offered: set[type[Event]] = set()
        self._is_cancelled = False

    async def offer(self, *models: type) -> None:
        for model in models:
            if not issubclass(model, Event):
                continue
            declared = declaration_of(model)
            if model in self._offered and (declared.topic, declared.type) not in self._rejections:
                continue
            if not await self._try_to_register(model, _OFFER_WAIT) and model not in self._offered:
                register = partial(self._register_until_answered, model)
                threading.Thread(target=register, name="tidings-schemas", daemon=True).start()
            self._offered.add(model)
            self._check(declared.topic, declared.type)

    def cancel(self) -> None:
        self._is_cancelled = True

    def _register_until_answered(self, model: type[Event]) -> None:
        while not (self._is_cancelled or complete(self._try_to_register(model, _OFFER_TIMEOUT))):
            pass


def _is_running_here(task: asyncio.Task[None]) -> bool:
    return not task.done() and task.get_loop() is asyncio.get_running_loop()
