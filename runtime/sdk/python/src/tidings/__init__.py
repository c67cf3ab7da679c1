"""Event-driven services with per-key ordering, retries, keyed state, timers, asks and workflows.

Example:
    class SignedUp(tidings.Event, topic="users", type="user.signed_up.v1", key="user_id"):
        user_id: str

    welcome = tidings.Service("welcome")

    @welcome.on
    async def signed_up(user: SignedUp) -> None:
        print("welcome", user.user_id)

    tidings.run(welcome)
"""

from ._wire import RunStatus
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
    IdInUse,
    NoReply,
    PlanError,
    Refused,
    RequestFailed,
    RunCancelled,
    RunError,
    RunFailed,
    RunNotFound,
    RunTimeout,
    ServiceError,
    TidingsError,
    TooManyRequests,
    TransactionError,
    Unavailable,
    UnreadableState,
)
from .event import AnyEvent, Event, RawEvent, Request, Tick, Timer
from .failure import (
    AskFailed,
    Fatal,
    FinalError,
    Interrupted,
    RetryIn,
    Skip,
    StepCancelled,
    StepFailed,
    Suspended,
)
from .handle import AskHandle, Handle, Selected
from .history import BlockingHistoryReader, History, HistoryReader
from .instance import Instance, lifespan, run, serve
from .key import Key, join_key, split_key
from .maps import BlockingKeyMap, BlockingMapReader, KeyMap, Map, MapReader, StateWithEntries
from .plan import Batching, Limit, Next, Retry
from .postgres import Postgres
from .run_handle import BlockingRunHandle, RunHandle
from .service import Service
from .settings import VERSION
from .supervision import Resource
from .ticket import Ticket
from .updates import Change, ChangeUpdate, ResetUpdate, StateUpdate, Update
from .workflow import BlockingWorkflow, Waits, Workflow, WorkflowStepOptions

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
    "AskFailed",
    "AskHandle",
    "AskTimeout",
    "AskedByHandler",
    "AsyncClient",
    "BadTicket",
    "Batch",
    "Batching",
    "BlockingHistoryReader",
    "BlockingKeyMap",
    "BlockingMapReader",
    "BlockingRunHandle",
    "BlockingWorkflow",
    "Cancelled",
    "Change",
    "ChangeUpdate",
    "Client",
    "Cx",
    "DbCx",
    "DeadLettered",
    "Duration",
    "Event",
    "Fatal",
    "FinalError",
    "Handle",
    "History",
    "HistoryReader",
    "IdInUse",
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
    "RequestFailed",
    "ResetUpdate",
    "Resource",
    "Retry",
    "RetryIn",
    "RunCancelled",
    "RunError",
    "RunFailed",
    "RunHandle",
    "RunNotFound",
    "RunStatus",
    "RunTimeout",
    "Scheduled",
    "Selected",
    "Service",
    "ServiceError",
    "Skip",
    "StateUpdate",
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
    "Update",
    "Waits",
    "Workflow",
    "WorkflowStepOptions",
    "add_event_fields",
    "join_key",
    "lifespan",
    "run",
    "serve",
    "split_key",
]
