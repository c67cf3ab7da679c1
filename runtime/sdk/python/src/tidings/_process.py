"""The things that all services of an instance share."""

import asyncio
import math
from dataclasses import dataclass, field

from ._journal import Journal
from ._read_models import ReadModels
from ._schemas import Schemas
from ._step_testing import StepProbe
from ._transport import Transport
from .blocking import Client
from .client import AsyncClient

REPORTS_MAX = 32


@dataclass(slots=True)
class Process:
    # The field `client` of each request for a lease.
    identity: dict[str, object]
    client: AsyncClient
    blocking_client: Client
    journal: Journal | None
    repeats_every_event: bool
    # A report that is not lazy needs a slot.
    report_slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(REPORTS_MAX))
    n_lazy_reports: int = 0
    # When the running handlers of a stopping instance are interrupted.
    drain_deadline: float | None = None
    read_models: ReadModels = field(default_factory=ReadModels)
    step_probe: StepProbe | None = None
    # When a node has last shown that it drains. That promises the hand-over of its leases.
    drain_seen_at: float = -math.inf

    @property
    def is_stopping(self) -> bool:
        return self.drain_deadline is not None

    @property
    def transport(self) -> Transport:
        return self.client._transport

    @property
    def schemas(self) -> Schemas:
        return self.client._schemas
