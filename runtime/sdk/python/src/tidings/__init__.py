"""Event-driven services with order per key, retries, keyed state, timers, asks and replies.

Example:
    class SignedUp(tidings.Event, topic="users", type="user.signed_up.v1", key="user_id"):
        user_id: str

    welcome = tidings.Service("welcome")

    @welcome.on
    async def signed_up(user: SignedUp) -> None:
        print("welcome", user.user_id)

    tidings.run(welcome)
"""

from .answers import Answer, AnswerOutcome, AnswerPages, Answers
from .ask import Ask
from .blocking import Client
from .cancellation import Cancelled
from .client import AsyncClient, Published, Scheduled
from .cx import Batch, Cx, DbCx, Item, StepOptions, add_event_fields
from .duration import Duration
from .errors import (
    AskCancelled,
    AskedByHandler,
    AskError,
    AskExpired,
    AskTimeout,
    BadTicket,
    DeadLettered,
    NoReply,
    PlanError,
    Refused,
    ServiceError,
    TidingsError,
    TooManyRequests,
    TransactionError,
    Unavailable,
    UnreadableState,
)
from .event import AnyEvent, Event, RawEvent, Request, Tick, Timer
from .failure import (
    Fatal,
    FinalError,
    Interrupted,
    RetryIn,
    Skip,
    StepCancelled,
    StepFailed,
    Suspended,
)
from .instance import Instance, lifespan, run, serve
from .key import Key, join_key, split_key
from .maps import BlockingKeyMap, BlockingMapReader, KeyMap, Map, MapReader, StateWithEntries
from .plan import Batching, Limit, Next, Retry
from .postgres import Postgres
from .service import Service
from .settings import VERSION
from .supervision import Resource
from .ticket import Ticket

__version__ = VERSION

__all__ = [
    "Answer",
    "AnswerOutcome",
    "AnswerPages",
    "Answers",
    "AnyEvent",
    "Ask",
    "AskCancelled",
    "AskError",
    "AskExpired",
    "AskTimeout",
    "AskedByHandler",
    "AsyncClient",
    "BadTicket",
    "Batch",
    "Batching",
    "BlockingKeyMap",
    "BlockingMapReader",
    "Cancelled",
    "Client",
    "Cx",
    "DbCx",
    "DeadLettered",
    "Duration",
    "Event",
    "Fatal",
    "FinalError",
    "Instance",
    "Interrupted",
    "Item",
    "Key",
    "KeyMap",
    "Limit",
    "Map",
    "MapReader",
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
    "StateWithEntries",
    "StepCancelled",
    "StepFailed",
    "StepOptions",
    "Suspended",
    "Tick",
    "Ticket",
    "TidingsError",
    "Timer",
    "TooManyRequests",
    "TransactionError",
    "Unavailable",
    "UnreadableState",
    "add_event_fields",
    "join_key",
    "lifespan",
    "run",
    "serve",
    "split_key",
]
