"""Event-driven services with order per key, retries, keyed state, timers and replies.

Example:
    class SignedUp(tidings.Event, topic="users", type="user.signed_up.v1", key="user_id"):
        user_id: str

    welcome = tidings.Service("welcome")

    @welcome.on
    async def signed_up(user: SignedUp) -> None:
        print("welcome", user.user_id)

    tidings.run(welcome)
"""

from .blocking import Client
from .client import AsyncClient, Published, Scheduled
from .cx import Batch, Cx, DbCx, Item, add_event_fields
from .duration import Duration
from .errors import (
    AskedByHandler,
    AskError,
    AskTimeout,
    DeadLettered,
    NoReply,
    PlanError,
    Refused,
    ServiceError,
    TidingsError,
    TransactionError,
    Unavailable,
    UnreadableState,
)
from .event import AnyEvent, Event, RawEvent, Request, Tick, Timer
from .failure import Fatal, FinalError, RetryIn, Skip
from .instance import Instance, lifespan, run, serve
from .plan import Batching, Limit, Next, Retry
from .postgres import Postgres
from .service import Service
from .settings import VERSION
from .supervision import Resource

__version__ = VERSION

__all__ = [
    "AnyEvent",
    "AskError",
    "AskTimeout",
    "AskedByHandler",
    "AsyncClient",
    "Batch",
    "Batching",
    "Client",
    "Cx",
    "DbCx",
    "DeadLettered",
    "Duration",
    "Event",
    "Fatal",
    "FinalError",
    "Instance",
    "Item",
    "Limit",
    "Next",
    "NoReply",
    "PlanError",
    "Postgres",
    "Published",
    "RawEvent",
    "Refused",
    "Request",
    "Resource",
    "Retry",
    "RetryIn",
    "Scheduled",
    "Service",
    "ServiceError",
    "Skip",
    "Tick",
    "TidingsError",
    "Timer",
    "TransactionError",
    "Unavailable",
    "UnreadableState",
    "add_event_fields",
    "lifespan",
    "run",
    "serve",
]
