"""The things that all services of an instance share."""

from collections.abc import Callable
from dataclasses import dataclass, field

from ._journal import Journal
from ._schemas import Schemas
from ._step_testing import StepProbe
from ._subscription import Subscription
from ._transport import Transport
from ._wire import Delivery, Identity, Outcome
from .blocking import Client
from .client import AsyncClient


@dataclass(slots=True)
class Process:
    identity: Identity
    client: AsyncClient
    blocking_client: Client
    journal: Journal | None
    repeats_every_event: bool
    # When the running handlers of a stopping instance are interrupted.
    drain_deadline: float | None = None
    subscriptions: list[Subscription] = field(default_factory=list)
    step_probe: StepProbe | None = None
    # Gets the service's name and each started event's outcome. The watchdog may call it too.
    on_outcome: Callable[[str, Delivery, Outcome], None] | None = None

    @property
    def transport(self) -> Transport:
        return self.client._transport

    @property
    def schemas(self) -> Schemas:
        return self.client._schemas
