"""Keeps a service connected to one node, which pushes its events and takes its reports.

Over plain HTTP, a lease request acts as a subscription that ends after its first push.
"""

import asyncio
import logging
import math
import random
from collections.abc import Awaitable
from contextlib import suppress
from itertools import count
from time import monotonic
from typing import NamedTuple, Protocol

import msgspec

from . import _transport
from ._socket import RawRequest
from ._transport import Transport
from ._wire import ClientHead, Crash, Grant, Identity, LeaseRequest, Receipt, Response
from .errors import PlanError, Refused, TooManyRequests, Unavailable
from .plan import Plan

log = logging.getLogger("tidings")

_LEASE_MS = 10_000
# A short wait reveals a hung node, and keeps a grant's age well below its lease time.
_WAIT_MS = 3_000
# Without any wait, a read model would poll as fast as it can until it has caught up.
_CATCH_UP_WAIT_MS = 100
# After this many seconds without an answer, a service is not ready and a read model is behind.
_SILENCE_MAX = 5.0
# The pauses between requests, in seconds. Attempts may move elsewhere, so they retry sooner.
_SHORT_PAUSE = 0.05
_PAUSE_MAX_WITH_ATTEMPTS = 0.2
_PAUSE_MAX = 1.0
# A large report gets extra time for its upload.
_BYTES_PER_SECOND_MIN = 100_000
# How a node without the workflow engine refuses a plan with a workflow.
_OUTDATED_NODE_TEXTS = ("a plan with a workflow needs a handler", "unknown field")

_encode = msgspec.json.Encoder().encode
_decode_grant = msgspec.json.Decoder(Grant).decode


class Demand(NamedTuple):
    max_events: int
    crash: Crash | None


class Subscriber(Protocol):
    def demand(self) -> Demand | None:
        """What to subscribe with, or `None` while the service must not join."""

    def holding(self) -> list[str]: ...

    def accept(self, grant: Grant, expires_at: float) -> None: ...

    def cancel(self, token: str) -> None: ...


class Subscription:
    def __init__(
        self, plan: Plan, identity: Identity, transport: Transport, subscriber: Subscriber
    ) -> None:
        self.name = plan.name
        self.is_read_model = bool(plan.options["broadcast"])
        self.is_catching_up = False
        # After this time, a read model may have missed events.
        self.current_until = 0.0
        # Whether the open request has been answered with a push, and may get more.
        self.is_streaming = False
        # Why the service gets no events.
        self.error: str | None = "no node has answered"
        # Whether that error is a node's rejection, as opposed to an outage.
        self.is_rejected = False
        self._plan = msgspec.Raw(_encode(plan.to_json()))
        self._has_workflows = bool(plan.workflows)
        self._path = f"/v1/services/{plan.name}"
        self._identity = identity
        self._transport = transport
        self._subscriber = subscriber
        self._node = transport.nodes.current
        self._sequence = count(1)
        self._demand: Demand | None = None
        self._has_joined = False
        # Whether the latest request has brought any events.
        self._has_events = False
        # Expiring it cancels the open request.
        self._scope: asyncio.Timeout | None = None
        # When the latest answered frame was sent. No later push is older than that.
        self._confirmed_at = 0.0
        self._n_failures = 0
        self._failing_since = math.inf
        self._reports_failing_since = math.inf
        # When the current run of failures began to be noticed.
        self.disconnected_at = math.inf

    @property
    def is_connected(self) -> bool:
        """Unlike `error`, which tolerates a short outage, it changes with the first failure."""
        return self.error is None and self._failing_since == math.inf

    async def run(self) -> None:
        """Resubscribes until it is cancelled. Raises `PlanError` if the plan is rejected."""
        while True:
            self._demand = demand = self._subscriber.demand()
            try:
                if demand is None or not await self._subscribe(demand):
                    await asyncio.sleep(_SHORT_PAUSE)
            except Unavailable as error:
                await self._fail_over(error)
            except Refused as error:
                is_outdated = self._is_node_outdated(error)
                if is_outdated and not self._has_joined:
                    raise PlanError(
                        f"the node is too old for the workflows of {self.name}; upgrade the nodes "
                        f"first, and then this library (the node said: {error})"
                    ) from None
                if error.code and error.status in (400, 422) and not self._has_joined:
                    raise PlanError(f"the plan of {self.name} is refused: {error}") from None
                self._note(error)
                if error.code and error.status != 409 and not is_outdated:
                    await asyncio.sleep(_PAUSE_MAX * random.uniform(0.5, 1.5))
                else:
                    # This URL leads to no node, to an outdated one, or to one that runs a Rust
                    # service of this name.
                    await self._fail_over(error)

    def refresh(self) -> None:
        """Resubscribes if the demand has changed."""
        if self._subscriber.demand() not in (None, self._demand):
            self.renew()

    def renew(self) -> None:
        """Replaces the open request."""
        if self._scope and not self._scope.expired():
            self._scope.reschedule(0)

    async def report(self, body: bytes, is_lazy: bool = False) -> Receipt:
        """Tries once at the subscribed node, and leaves that node if reports keep failing."""
        node, sent_at = self._node, monotonic()
        try:
            receipt = await self._post_report(self._transport, node, body, is_lazy)
        except Unavailable as error:
            is_latest = self.is_streaming and sent_at > self._confirmed_at
            if is_latest and not isinstance(error, TooManyRequests):
                self._reports_failing_since = min(self._reports_failing_since, sent_at)
                if monotonic() >= self._reports_failing_since + _transport.PATIENCE:
                    self._transport.nodes.leave(node)
                    self.renew()
            raise
        self._reports_failing_since = math.inf
        if self.is_streaming and sent_at > self._confirmed_at:
            self._confirm(sent_at)
        return receipt

    async def report_or_rejoin(self, transport: Transport, body: bytes) -> Receipt:
        """Reports from the watchdog's thread, while the event loop cannot resubscribe."""
        node = transport.nodes.current
        try:
            return await self._post_report(transport, node, body)
        except (Unavailable, Refused) as error:
            if isinstance(error, Refused) and error.code:
                raise
            transport.nodes.leave(node)
        # A node reclaims a report's tokens once it has the plan. With `holding`, it would also
        # release the unread pushes, which the event loop may start at any moment.
        join = LeaseRequest(self._plan, self._identity, lease_ms=_LEASE_MS, max_events=0, wait_ms=0)
        request = RawRequest("POST", f"{self._path}/lease", _encode(join), needs_http=True)
        node = transport.nodes.current
        with suppress(Refused):
            await transport.request_once(node, request, Response, _transport.PATIENCE)
        return await self._post_report(transport, node, body)

    def _post_report(
        self, transport: Transport, node: str, body: bytes, is_lazy: bool = False
    ) -> Awaitable[Receipt]:
        """A lazy report's response arrives with the socket's next frame, or after 100 ms."""
        head = ClientHead("report", service=self.name, lazy=is_lazy)
        request = RawRequest("POST", f"{self._path}/report", body, head)
        limit = _transport.PATIENCE + len(body) / _BYTES_PER_SECOND_MIN
        return transport.request_once(node, request, Receipt, limit)

    def _is_node_outdated(self, error: Refused) -> bool:
        is_about_plan = self._has_workflows and error.status in (400, 422)
        return is_about_plan and any(text in str(error) for text in _OUTDATED_NODE_TEXTS)

    def _confirm(self, sent_at: float) -> None:
        if self.is_read_model and not self.is_catching_up:
            if monotonic() > self.current_until:
                # Only a new subscription's first push says whether events were missed.
                return self.renew()
            self.current_until = max(self.current_until, sent_at + _SILENCE_MAX)
        self._confirmed_at = sent_at

    async def _subscribe(self, demand: Demand) -> bool:
        """Returns when the subscription has ended, and says whether to resubscribe at once."""
        body = LeaseRequest(
            client=self._identity,
            plan=self._plan,
            sequence=next(self._sequence),
            holding=self._subscriber.holding(),
            max_events=demand.max_events,
            crash=demand.crash,
            lease_ms=_LEASE_MS,
            wait_ms=self._wait_ms(),
        )
        head = ClientHead("subscribe", service=self.name)
        request = RawRequest("POST", f"{self._path}/lease", _encode(body), head)
        request.on_push, request.on_cancel = self._on_push, self._subscriber.cancel
        self._node, self._has_events = self._transport.nodes.current, False
        self._confirmed_at = sent_at = monotonic()
        try:
            async with asyncio.timeout(None) as self._scope:
                limit = _WAIT_MS / 1000 + _transport.PATIENCE
                await self._transport.request_once(self._node, request, Response, limit)
            if not self.is_streaming:
                # For example, another request has timed out and retired the socket.
                raise Unavailable(f"{self._node}: the subscription ended without an answer")
            # A node that ends each subscription at once must not cause a busy loop.
            has_waited = monotonic() > sent_at + _SHORT_PAUSE
            return demand.max_events > 0 and (self._has_events or has_waited)
        except TimeoutError:
            return True
        finally:
            self._scope, self.is_streaming = None, False

    def _wait_ms(self) -> int:
        """A short wait tells the service sooner that it is ready, or which tokens are fenced."""
        if self.error or self._n_failures:
            return 0
        return _CATCH_UP_WAIT_MS if monotonic() > self.current_until else _WAIT_MS

    def _on_push(self, content: bytes | bytearray) -> None:
        grant, now = _decode_grant(content), monotonic()
        if not self.is_streaming:
            self.is_streaming = self._has_joined = True
            self.error, self._n_failures = None, 0
            self._failing_since = self._reports_failing_since = self.disconnected_at = math.inf
        self._has_events |= bool(grant.events)
        self.is_catching_up = grant.is_catching_up
        # A push may have lain unread while this process was suspended or blocked.
        is_late = now > self._confirmed_at + _SILENCE_MAX
        self.current_until = 0 if is_late or grant.is_catching_up else now + _SILENCE_MAX
        self._subscriber.accept(grant, self._confirmed_at + grant.expires_in_ms / 1000)

    async def _fail_over(self, error: Exception) -> None:
        nodes = self._transport.nodes
        self._failing_since = min(self._failing_since, self._confirmed_at)
        self.disconnected_at = min(self.disconnected_at, monotonic())
        if monotonic() > self._failing_since + _SILENCE_MAX:
            self._failing_since = math.inf
            self._note(error)
        if isinstance(error, TooManyRequests):
            return await asyncio.sleep(_PAUSE_MAX)
        nodes.leave(self._node)
        self._n_failures += 1
        n_rounds, n_tried = divmod(self._n_failures, len(nodes.urls))
        if n_tried == 0:
            limit = _PAUSE_MAX_WITH_ATTEMPTS if self._subscriber.holding() else _PAUSE_MAX
            await asyncio.sleep(min(_SHORT_PAUSE * n_rounds, limit) * random.uniform(0.5, 1))

    def _note(self, error: Exception) -> None:
        if self.error != str(error):
            log.warning("%s gets no events, and keeps trying: %s", self.name, error)
        self.error, self.current_until = str(error), 0
        self.is_rejected = isinstance(error, Refused) and bool(error.code)
