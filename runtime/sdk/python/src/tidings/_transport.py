"""Sends a request to one node after the other, until one answers or the deadline has passed."""

import logging
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from functools import lru_cache
from time import monotonic
from typing import NamedTuple, Protocol, TypeVar

import msgspec

from ._wire import Problem, Response
from .duration import millis
from .errors import Refused, TooManyRequests, Unavailable
from .failure import describe
from .settings import Nodes

log = logging.getLogger("tidings")

Body = TypeVar("Body", bound=Response)

# A node that is silent for so many seconds counts as hung. Each further round allows as much again.
PATIENCE = 3.0
_PAUSE_FIRST = 0.05
_PAUSE_MAX = 1.0

# A node refuses a retry if the cluster may have forgotten the ids of an attempt of this age.
_RETRY_AGE = "tidings-retry-age-ms"
_IDS_FORGOTTEN = "T0139"


class RawResponse(NamedTuple):
    status: int
    content: bytes


class NotSent(Exception):
    """There was no connection, so the node has not seen the request."""


class Slots(Protocol):
    """Limits the number of concurrent requests."""

    def hold(self, deadline: float) -> AbstractAsyncContextManager[None]:
        """Waits for a slot, and raises `Unavailable` at the deadline."""


class Transport(ABC):
    """Each request must be safe to repeat.

    Code that both clients share must wait only through these methods, and never through `asyncio`.
    """

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes

    @abstractmethod
    async def close(self) -> None: ...

    @abstractmethod
    def slots(self, n_slots: int) -> Slots: ...

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def _exchange(
        self, method: str, url: str, body: bytes | None, headers: Mapping[str, str], limit: float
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
        headers: Mapping[str, str] | None = None,
    ) -> Body:
        """Raises `Refused` or `Unavailable`. A healthy node may take `wait` seconds to answer."""
        n_failures, n_nodes = 0, len(self.nodes.urls)
        reason = "too many other requests were waiting"
        # When the first attempt with an unknown outcome was sent.
        unknown_since: float | None = None
        status = 0
        while (time_left := deadline - monotonic()) > 0:
            node, n_rounds = self.nodes.current, n_failures // n_nodes
            url = node + (path if isinstance(path, str) else path())
            limit = min(time_left, wait + PATIENCE * (1 + n_rounds))
            own_headers = self.nodes.headers()
            all_headers = {**own_headers, **(headers or {})}
            sent_at = monotonic()
            if unknown_since is not None:
                all_headers[_RETRY_AGE] = str(millis(sent_at - unknown_since))
            status, answer = await self._attempt(method, url, body, all_headers, expected, limit)
            if not isinstance(answer, Problem):
                for warning in answer.warnings:
                    warn_once(warning)
                return answer
            if status == 401 and self.nodes.headers(max_age=0) != own_headers:
                continue
            if status < 500 and answer.retry in ("never", "after_refresh"):
                refusal = _refusal(status, answer)
                refusal.follows_unknown_outcome = unknown_since is not None
                raise refusal
            if answer.code == _IDS_FORGOTTEN:
                raise Unavailable(f"the request may have been carried out: {answer.detail}", True)
            log.debug("%s %s has failed: %s", method, url, answer.detail)
            reason = f"{node}: {answer.detail}"
            if unknown_since is None and (answer.retry == "unknown" or status == 500):
                unknown_since = sent_at
            n_failures += 1
            if status != 429:
                self.nodes.leave(node)
            if status == 429 or n_failures % n_nodes == 0:
                await self.sleep(min(_pause(n_rounds, answer), deadline - monotonic()))
        is_outcome_unknown = unknown_since is not None
        effect = "may have been carried out" if is_outcome_unknown else "was not carried out"
        error = TooManyRequests if status == 429 else Unavailable
        raise error(f"the request has timed out, and {effect}: {reason}", is_outcome_unknown)

    async def _attempt(
        self,
        method: str,
        url: str,
        body: bytes | None,
        headers: Mapping[str, str],
        expected: type[Body],
        limit: float,
    ) -> tuple[int, Body | Problem]:
        try:
            status, content = await self._exchange(method, url, body, headers, limit)
            if status < 300:
                return status, msgspec.json.decode(content, type=expected)
            return status, _problem(status, content)
        except NotSent as error:
            return 0, Problem("", str(error), "same")
        except TimeoutError:
            return 0, Problem("", f"no answer within {limit:.1f} s", "unknown")
        except (OSError, msgspec.DecodeError) as error:
            return 0, Problem("", describe(error), "unknown")


def no_slot() -> Unavailable:
    return Unavailable("nothing was sent, because earlier requests still wait", False)


@lru_cache(maxsize=256)
def warn_once(warning: str) -> None:
    log.warning("%s", warning)


def _pause(n_rounds: int, problem: Problem) -> float:
    back_off = min(_PAUSE_MAX, _PAUSE_FIRST * 2.0 ** min(n_rounds, 10)) * random.uniform(0.5, 1)
    return max(back_off, (problem.retry_after_ms or 0) / 1000)


def _problem(status: int, content: bytes) -> Problem:
    try:
        return msgspec.json.decode(content, type=Problem)
    except ValueError:
        retry = "unknown" if status >= 500 or status in (408, 429) else "never"
        return Problem("", f"a proxy or another server has answered with status {status}", retry)


def _refusal(status: int, problem: Problem) -> Refused:
    message = f"{problem.detail} ({problem.code})" if problem.code else problem.detail
    fields = {field.pointer: field.detail for field in problem.errors}
    refused = Refused(message, status, problem.code, fields)
    if problem.help:
        refused.add_note(problem.help)
    return refused
