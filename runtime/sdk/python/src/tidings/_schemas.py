"""Registers the JSON Schemas of event types."""

import asyncio
from contextlib import suppress
from functools import partial
from time import monotonic
from urllib.parse import quote

import msgspec
from pydantic.json_schema import JsonSchemaMode

from ._json_schema import schema_of
from ._transport import Transport, warn_once
from ._wire import Response
from .errors import Refused, Unavailable
from .event import Event, declaration_of

# The seconds for which transactions wait for the schema of a new type.
_OFFER_WAIT = 1.0
_OFFER_TIMEOUT = 15.0


class Schemas:
    """A refused schema is only logged, because events flow without it. `Unavailable` is raised."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._published: dict[type[Event], asyncio.Task[None]] = {}
        # Each registration for the outbox, with the time until which it is waited for.
        self._offered: dict[type[Event], tuple[asyncio.Task[None], float]] = {}

    async def register_publisher(self, model: type[Event], deadline: float) -> None:
        """Registers each type once. Concurrent callers share one request."""
        task = self._published.get(model)
        if task is None or (task.done() and (task.cancelled() or task.exception())):
            put = self._put(model, declaration_of(model).topic, "serialization", "", deadline)
            task = self._published[model] = asyncio.create_task(put)
        await asyncio.shield(task)

    async def offer(self, *models: type) -> None:
        """Registers types for the outbox. If no node answers, that goes on in the background."""
        for model in models:
            if not issubclass(model, Event):
                continue
            if model not in self._offered:
                task = asyncio.create_task(self._put_until_answered(model))
                self._offered[model] = task, monotonic() + _OFFER_WAIT
            task, deadline = self._offered[model]
            if not task.done() and monotonic() < deadline:
                await asyncio.wait([task], timeout=deadline - monotonic())

    async def register_consumer(
        self, model: type[Event], topic: str, group: str, deadline: float
    ) -> None:
        await self._put(model, topic, "validation", f"?group={group}", deadline)

    def cancel(self) -> None:
        for task in self._published.values():
            task.cancel()
        while self._offered:
            _, (task, _) = self._offered.popitem()
            task.cancel()

    async def _put_until_answered(self, model: type[Event]) -> None:
        topic = declaration_of(model).topic
        while True:
            with suppress(Unavailable):
                deadline = monotonic() + _OFFER_TIMEOUT
                return await self._put(model, topic, "serialization", "", deadline)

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
            # Besides a node, the model's own code for its schema can raise an error.
            warn_once(f"the schema of {declared.type} is not registered: {error}")
        # Otherwise the schemas of earlier versions would refuse the events of this version.
        with suppress(Refused):
            await put(b"true")
