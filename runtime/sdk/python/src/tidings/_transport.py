"""Sends a request to one node after the other, until one answers or the deadline has passed."""

import logging
import math
import random
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager
from functools import lru_cache
from time import monotonic
from typing import Any, Protocol, TypeVar

import msgspec

from ._socket import (
    NODE_URLS,
    NoSocket,
    NotSent,
    RawRequest,
    RawResponse,
    UpgradeRefused,
    is_problem,
)
from ._wire import ClientHead, Problem, Response
from .duration import millis
from .errors import IdInUse, Refused, TooManyRequests, Unavailable
from .failure import describe
from .settings import Access, Nodes

log = logging.getLogger("tidings")

Body = TypeVar("Body", bound=Response)

# A node that is silent for so many seconds counts as hung. Each further round allows as much again.
PATIENCE = 3.0
_PAUSE_FIRST = 0.05
_PAUSE_MAX = 1.0
# A URL that passes no socket is asked for one again after so many seconds.
_FALLBACK_TIME = 300.0
# The same after an answer that may only mean an outage, unless that answer repeats itself.
_OUTAGE_FALLBACK_TIME = 1.0

# A node refuses a retry if the cluster may have forgotten the ids of an attempt of this age.
_RETRY_AGE = "tidings-retry-age-ms"
_IDS_FORGOTTEN = "T0139"
_OTHER_HISTORY = "T0146"


class Slots(Protocol):
    """Limits the number of concurrent requests."""

    async def take(self, deadline: float) -> AbstractContextManager[None]:
        """Waits for a slot, which `with` gives back. Raises `Unavailable` at the deadline."""


class Transport(ABC):
    """Each request must be safe to repeat.

    Code that both clients share must wait only through these methods, and never through `asyncio`.
    """

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        # The time at which a URL has begun to look as if it had an outage.
        self._doubted_at: dict[str, float] = {}

    @abstractmethod
    async def close(self) -> None: ...

    @abstractmethod
    def slots(self, n_slots: int) -> Slots: ...

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs brief work in the background, or at once if this transport blocks."""

    @abstractmethod
    def _over_socket(
        self, node: str, access: Access, request: RawRequest, limit: float
    ) -> Awaitable[RawResponse]:
        """Raises the errors of `_over_http`, `UpgradeRefused` or `NoSocket`."""

    @abstractmethod
    async def _over_http(
        self, node: str, access: Access, request: RawRequest, limit: float
    ) -> RawResponse:
        """Raises `NotSent`, `TimeoutError` after `limit` seconds, or another `OSError`."""

    async def request(
        self,
        method: str,
        path: str | Callable[[], str],
        body: bytes | None,
        expected: type[Body],
        *,
        deadline: float,
        wait: float = 0,
        headers: dict[str, str] | None = None,
        head: ClientHead | Callable[[], ClientHead] | None = None,
        refusal: int | None = None,
    ) -> Body:
        """Raises `Refused` or `Unavailable`. A healthy node may take `wait` seconds to answer.

        The status `refusal` ends the request although a repeat might succeed. A function for `path`
        or `head` is called for each attempt.
        """
        n_failures, n_nodes = 0, 1
        reason = "too many other requests were waiting"
        # When the first attempt with an unknown outcome was sent.
        unknown_since: float | None = None
        status = 0
        while (sent_at := monotonic()) < deadline:
            node, access, n_rounds = self.nodes.current, self.nodes.access(), n_failures // n_nodes
            limit = min(deadline - sent_at, wait + PATIENCE * (1 + n_rounds))
            route = path if isinstance(path, str) else path()
            request = RawRequest(method, route, body, head() if callable(head) else head, headers)
            if unknown_since is not None:
                # Only a generic request can carry this header.
                age = str(millis(sent_at - unknown_since))
                request.head, request.headers = None, {**(headers or {}), _RETRY_AGE: age}
            status, answer = await self._attempt(node, access, request, expected, limit)
            if not isinstance(answer, Problem):
                return answer
            if status == 401 and self.nodes.access(max_age=0) is not access:
                continue
            if status == refusal or _is_final(status, answer):
                refused = _refusal(status, answer)
                refused.follows_unknown_outcome = unknown_since is not None
                raise refused
            if answer.code == _IDS_FORGOTTEN:
                raise Unavailable(f"the request may have been carried out: {answer.detail}", True)
            log.debug("%s %s%s has failed: %s", method, node, route, answer.detail)
            reason = f"{node}: {answer.detail}"
            if unknown_since is None and (answer.retry == "unknown" or status == 500):
                unknown_since = sent_at
            n_failures, n_nodes = n_failures + 1, len(self.nodes.urls)
            if status != 429:
                self.nodes.leave(node)
            if status == 429 or n_failures % n_nodes == 0:
                await self.sleep(min(_pause(n_rounds, answer), deadline - monotonic()))
        is_outcome_unknown = unknown_since is not None
        effect = "may have been carried out" if is_outcome_unknown else "was not carried out"
        error = TooManyRequests if status == 429 else Unavailable
        raise error(f"the request timed out, and {effect}: {reason}", is_outcome_unknown)

    async def request_once(
        self, node: str, request: RawRequest, expected: type[Body], limit: float
    ) -> Body:
        """Like `request`, but leaves retries and failover to the caller."""
        access = self.nodes.access()
        status, answer = await self._attempt(node, access, request, expected, limit)
        if not isinstance(answer, Problem):
            return answer
        has_new_secret = status == 401 and self.nodes.access(max_age=0) is not access
        if _is_final(status, answer) and not has_new_secret:
            raise _refusal(status, answer)
        raise (TooManyRequests if status == 429 else Unavailable)(f"{node}: {answer.detail}")

    async def _attempt(
        self, node: str, access: Access, request: RawRequest, expected: type[Body], limit: float
    ) -> tuple[int, Body | Problem]:
        began, access = monotonic(), self.nodes.access_to(node, access)
        is_plain = request.needs_http or began < self.nodes.http_until[node]
        send = self._over_http if is_plain else self._over_socket
        try:
            try:
                response = await send(node, access, request, limit)
            except UpgradeRefused as refused:
                response = refused.response
            except NoSocket as reason:
                response = await self._over_http(node, access, request, began + limit - monotonic())
                # If both ways fail, a proxy has lost its node, or the URL is wrong.
                status = response.status
                if status < 300 or (status < 500 and is_problem(response.content)):
                    self._fall_back(node, reason)
            if response.nodes:
                self.nodes.learn(response.nodes.cluster, response.nodes.urls)
            if response.status >= 300:
                problem = _problem(response.status, response.content)
                if access.cluster and _is_from_other_cluster(problem):
                    raise NotSent("this node belongs to another cluster")
                return response.status, problem
            answer = msgspec.json.decode(response.content, type=expected)
            for warning in answer.warnings:
                warn_once(warning)
            return response.status, answer
        except NotSent as error:
            return 0, Problem("", str(error), "same")
        except TimeoutError:
            return 0, Problem("", f"no answer within {limit:.1f} s", "unknown")
        except (OSError, msgspec.DecodeError) as error:
            return 0, Problem("", describe(error), "unknown")

    def _fall_back(self, node: str, reason: NoSocket) -> None:
        now = monotonic()
        if reason.may_be_outage:
            if now > self._doubted_at.get(node, -math.inf) + _FALLBACK_TIME:
                self._doubted_at[node] = now
            if (retry_at := self._doubted_at[node] + _OUTAGE_FALLBACK_TIME) > now:
                self.nodes.http_until[node] = retry_at
                return
        self.nodes.http_until[node] = now + _FALLBACK_TIME
        warn_once(
            f"{node} gets plain HTTP requests, which cost more, because {reason}; let the proxy "
            "pass the headers Upgrade and Connection, or set TIDINGS_CLIENT__TRANSPORT=http"
        )


def http_headers(access: Access, request: RawRequest) -> dict[str, str]:
    own = {"content-type": "application/json", NODE_URLS: "?1"}
    return {**own, **access.headers, **(request.headers or {})}


def no_slot() -> Unavailable:
    return Unavailable("nothing was sent, because earlier requests are still waiting", False)


@lru_cache(maxsize=256)
def warn_once(warning: str) -> None:
    log.warning("%s", warning)


def _is_final(status: int, problem: Problem) -> bool:
    return status < 500 and problem.retry in ("never", "after_refresh")


def _is_from_other_cluster(problem: Problem) -> bool:
    return problem.code == _OTHER_HISTORY and "tidings-cluster" in problem.detail


def _pause(n_rounds: int, problem: Problem) -> float:
    back_off = min(_PAUSE_MAX, _PAUSE_FIRST * 2.0 ** min(n_rounds, 10)) * random.uniform(0.5, 1)
    return max(back_off, (problem.retry_after_ms or 0) / 1000)


def _problem(status: int, content: bytes | bytearray) -> Problem:
    try:
        return msgspec.json.decode(content, type=Problem)
    except ValueError:
        retry = "unknown" if status >= 500 or status in (408, 429) else "never"
        return Problem("", f"a proxy or another server responded with status {status}", retry)


def _refusal(status: int, problem: Problem) -> Refused:
    message = f"{problem.detail} ({problem.code})" if problem.code else problem.detail
    if problem.line is not None:
        message = f"line {problem.line}: {message}"
    fields = {field.pointer: field.detail for field in problem.errors}
    kind = IdInUse if problem.code == "T0147" else Refused
    refused = kind(message, status, problem.code, fields)
    if problem.help:
        refused.add_note(problem.help)
    return refused
