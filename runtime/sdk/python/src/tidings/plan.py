"""A service's plan: its handlers, resources, tasks and failure policies."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Any, Literal, TypeAlias, TypedDict

from ._answer_reader import AnswersType
from ._bridged_key import check_bridged_key
from ._decimals import parser_of
from ._protocol import (
    KEYED_TOPIC_PREFIX,
    RESERVED_PREFIX,
    TIMER_TOPIC_PREFIX,
    is_reserved,
    is_tombstone,
    payload_of,
)
from ._wire import Delivery
from .cx import Cx
from .duration import Duration, millis, seconds
from .errors import PlanError
from .event import Event, declaration_of
from .postgres import Postgres
from .state import StateType
from .supervision import Resource, Restart

Next: TypeAlias = Callable[[], Awaitable[None]]
Hook: TypeAlias = Callable[[Cx, Next], Awaitable[None]]

# The first annotation of a handler or a reaction.
Model: TypeAlias = type | AnswersType

WorkflowRole: TypeAlias = Literal["start", "signal", "wake"]

# The default and the limit of `max_silence`, in seconds.
_SILENCE_DEFAULT = 30
_SILENCE_MAX = 24 * 3600


@dataclass(frozen=True, slots=True)
class Retry:
    """A retry policy with exponential backoff. `attempts` includes the first attempt.

    Each delay is random, between zero and a limit that doubles from `first` to `last`. They default
    to 0.1 s and 30 s.

    Without `attempts`, an event is retried for a day, or until it has timed out 20 times in a row.
    In a broadcast service, an event without steps gets 20 attempts.
    """

    first: Duration | None = None
    last: Duration | None = None
    attempts: int | None = None


@dataclass(frozen=True, slots=True)
class Limit:
    """A concurrency and rate limit on handlers, across all instances.

    Set at most one of the three rates. All values must be positive integers.
    """

    concurrency: int | None = None
    per_second: int | None = None
    per_minute: int | None = None
    per_hour: int | None = None

    def __post_init__(self) -> None:
        rates = [it for it in (self.per_second, self.per_minute, self.per_hour) if it is not None]
        if len(rates) > 1:
            raise PlanError("a Limit takes only one of per_second, per_minute and per_hour")
        if rates and not (isinstance(rates[0], int) and rates[0] > 0):
            raise PlanError(
                f"the rate of a Limit is {rates[0]!r}, but it must be a positive integer; "
                "for a slow rate, use per_minute or per_hour"
            )


@dataclass(frozen=True, slots=True)
class Batching:
    """A batch starts once it has `size` events (at most 256) or its oldest has waited `wait`."""

    size: int = 64
    wait: Duration = 0


class HandlerOptions(TypedDict, total=False):
    """The keyword arguments of a handler's decorator.

    Attributes:
        timeout: Cancels a call after this long. The attempt fails, unless it finishes regardless.
        max_silence: How long the process may go without sending heartbeats during a call, as when
            native code holds the GIL. After that, its events move to other instances, which counts
            as a crash. The default is the timeout, but at most 30 s. The limit is 24 hours.
        retry: How many attempts an event gets, and the delays between them.
        wait_limit: How long `RetryIn` may keep an event waiting. The default is 24 hours.
        on_max_attempts: What happens to an event that exhausts its attempts or its wait limit,
            cannot be decoded, or produces a result that cannot be stored. With `pause_key`, its key
            waits for an operator. The default is `pause_key` in a stateful service, and otherwise
            `dead_letter`.
        priority: While workers are scarce, higher-priority keys get most of them, but never all.
            Per-key order is preserved. The default is `normal`.
        cancellable: Lets anyone who may publish an event cancel it. Operators always can.
    """

    timeout: Duration
    max_silence: Duration
    retry: Retry
    wait_limit: Duration
    on_max_attempts: Literal["dead_letter", "pause_key"]
    priority: Literal["low", "normal", "high"]
    cancellable: bool


class WorkflowOptions(TypedDict, total=False):
    """The keyword arguments that `Service.workflow` shares with handlers.

    Attributes:
        timeout: Limits the work between two waits. Waiting does not count. After its first wait, a
            run gets the longest timeout and the highest priority of its service's workflows.
        max_silence: As in `HandlerOptions`. After a wait, the service's longest one applies.
        retry: As in `HandlerOptions`. All workflows of a service need the same policy.
        priority: As in `HandlerOptions`.
        cancellable: Lets anyone who may start a run cancel it. The default is `True`.
    """

    timeout: Duration
    max_silence: Duration
    retry: Retry
    priority: Literal["low", "normal", "high"]
    cancellable: bool


class Schedule(TypedDict):
    """A cron schedule, as the node takes it."""

    name: str
    cron: str
    zone: str


@dataclass(frozen=True, slots=True)
class Function:
    """A function of the user, with the part of the offered arguments that it takes."""

    call: Callable[..., Any]
    taken: slice
    is_async: bool


@dataclass(frozen=True, slots=True)
class Handler:
    """A function for the events of a topic or a pattern. A catch-all has no `event_type`."""

    function: Function
    topic: str
    event_type: str | None
    model: Model
    parse: Callable[[bytes], object]
    is_batch: bool
    timeout: float
    options: HandlerOptions
    schedule: Schedule | None = None
    takes_tombstones: bool = False
    # For these events, the node's activation decides whose function runs.
    workflow_role: WorkflowRole | None = None
    # With `key_by`, the original's handler only chooses the key of the copy.
    key_by_role: Literal["original", "copy"] | None = None

    @property
    def max_silence(self) -> float:
        """The option `max_silence` in seconds."""
        default = min(self.timeout, _SILENCE_DEFAULT)
        return min(seconds(self.options.get("max_silence", default)), _SILENCE_MAX)

    def decode(self, delivery: Delivery) -> object:
        """The argument of the function. Raises an exception if the payload does not fit."""
        is_deleted = self.takes_tombstones and is_tombstone(delivery)
        event = None if is_deleted else self.parse(payload_of(delivery))
        if delivery.unchecked_key and not self.key_by_role:
            check_bridged_key(delivery, event)
        return event

    def reads(self, topic: str) -> bool:
        """Whether the topic or the pattern of the handler matches."""
        if self.topic.endswith("*"):
            return topic.startswith(self.topic[:-1])
        return topic == self.topic

    def events(self) -> dict[str, object]:
        """The fields that tell the node which events the handler takes."""
        if self.schedule:
            return {"schedule": self.schedule}
        is_internal = self.topic.startswith((TIMER_TOPIC_PREFIX, KEYED_TOPIC_PREFIX))
        topic = None if is_internal else self.topic
        return {"topic": topic, "type": self.event_type}

    def policy(self) -> dict[str, object]:
        """The options that the node applies."""
        retry = self.options.get("retry", Retry())
        return {
            "retry": {
                "first_ms": _optional_millis(retry.first),
                "last_ms": _optional_millis(retry.last),
                "attempts": retry.attempts,
            },
            "wait_limit_ms": _optional_millis(self.options.get("wait_limit")),
            "on_max_attempts": self.options.get("on_max_attempts"),
            "priority": self.options.get("priority", "normal"),
            "cancellable": self.options.get("cancellable", False),
        }


@dataclass(frozen=True, slots=True)
class WorkflowPlan:
    """A workflow: its start event's handler, and its signal classes by event type."""

    handler: Handler
    receives: dict[str, type[Event]]
    skip_if_running: bool
    keep_for_ms: int | None
    keep_failed_for_ms: int | None

    def to_json(self) -> dict[str, object]:
        """The workflow in its start handler's part of a plan."""
        signals = map(declaration_of, self.receives.values())
        return {
            "receives": [{"topic": signal.topic, "type": signal.type} for signal in signals],
            "skip_if_running": self.skip_if_running,
            "keep_for_ms": self.keep_for_ms,
            "keep_failed_for_ms": self.keep_failed_for_ms,
        }


@dataclass(slots=True)
class Plan:
    """Everything that a service has declared. The node checks `options` and the policies."""

    name: str
    workers: int
    state_type: StateType | None
    database: Postgres | None
    propagate: list[str]
    escalate_after: float
    options: dict[str, object]
    handlers: list[Handler] = field(default_factory=list)
    # By the name of the timer. `None` takes all other names.
    timers: dict[str | None, Handler] = field(default_factory=dict)
    # The handlers of answers and of keyed copies, by event type.
    internal: dict[str | None, Handler] = field(default_factory=dict)
    answered_types: dict[str, frozenset[str]] = field(default_factory=dict)
    reactions: dict[Model, Function] = field(default_factory=dict)
    hooks: list[Hook] = field(default_factory=list)
    resources: list[Resource[Any]] = field(default_factory=list)
    tasks: list[tuple[Callable[[], Awaitable[object]], Restart]] = field(default_factory=list)
    # By the start event's type.
    workflows: dict[str, WorkflowPlan] = field(default_factory=dict)
    # Takes the activations whose events are neither starts nor signals.
    wake_handler: Handler | None = None

    @property
    def state_version(self) -> int | None:
        """Runs are keyed state, so a service with workflows is stateful even without `state=`."""
        if self.state_type:
            return self.state_type.version
        return 1 if self.workflows else None

    def add_handler(self, handler: Handler) -> None:
        """Raises `PlanError` if the events have a handler already."""
        for other in self.handlers:
            is_workflow = handler.workflow_role or other.workflow_role
            if is_workflow and other.event_type == handler.event_type:
                raise PlanError(
                    f"{handler.event_type} starts or signals a workflow of {self.name}, so it "
                    "cannot have another handler; use another event type or another service"
                )
            if is_workflow and (handler.is_batch or other.is_batch):
                raise PlanError(
                    f"{self.name} cannot have both workflows and batch handlers; "
                    "move the batch handlers to another service"
                )
            if (other.topic, other.event_type) == (handler.topic, handler.event_type):
                events = f"{handler.event_type or 'all events'} in {handler.topic}"
                raise PlanError(f"{self.name} has two handlers for {events}")
        self.handlers.append(handler)

    def add_workflow(self, event_type: str, workflow: WorkflowPlan) -> None:
        """Raises `PlanError` if the workflow does not fit the service or its other handlers."""
        start = workflow.handler
        starts = [start, *(it.handler for it in self.workflows.values())]
        if any(it.options["retry"] != start.options["retry"] for it in starts):
            raise PlanError(
                f"the workflows of {self.name} need the same `retry`; "
                "give their steps their own retry policies, or use separate services"
            )
        self.add_handler(start)
        self.workflows[event_type] = workflow
        # Any workflow can be woken by these handlers, so they get the longest timeout.
        shared = replace(start, timeout=max(it.timeout for it in starts))
        self.wake_handler = replace(shared, workflow_role="wake")
        self.handlers = [it for it in self.handlers if it.workflow_role != "signal"]
        # A workflow's own start type reaches its open run through the start handler.
        signals = (
            model
            for start_type, it in self.workflows.items()
            for signal_type, model in it.receives.items()
            if signal_type != start_type
        )
        for model in dict.fromkeys(signals):
            declared, parse = declaration_of(model), parser_of(model)
            signal = replace(shared, model=model, parse=parse, workflow_role="signal")
            self.add_handler(replace(signal, topic=declared.topic, event_type=declared.type))

    def add_timer(self, name: str | None, handler: Handler) -> None:
        """Raises `PlanError` if the handler does not fit the service or its other timers."""
        if self.state_type is None:
            raise PlanError(f"{self.name} needs `state=` to use timers")
        if name and is_reserved(name):
            raise PlanError(
                f"rename the timer {name!r}: the prefix {RESERVED_PREFIX!r} is reserved"
            )
        if name in self.timers:
            raise PlanError(f"{self.name} has two handlers for the timer {name!r}")
        if any(other.policy() != handler.policy() for other in self.timers.values()):
            raise PlanError(f"the timers of {self.name} can differ only in their timeouts")
        self.timers[name] = handler

    def longest_timeout(self) -> float:
        """The longest timeout of any handler, in seconds."""
        handlers = (*self.handlers, *self.timers.values(), *self.internal.values())
        return max(handler.timeout for handler in handlers)

    def add_answers(self, handlers: dict[str, Handler]) -> None:
        """Adds one function, with its handler for each type of requests. Raises `PlanError`."""
        if self.state_type is None:
            raise PlanError(f"{self.name} needs `state=` to ask, since answers return to a key")
        if taken := handlers.keys() & self.answered_types.keys():
            raise PlanError(f"{self.name} has two handlers for the answers to {min(taken)}")
        self.internal |= {handler.event_type: handler for handler in handlers.values()}
        self.answered_types |= dict.fromkeys(handlers, frozenset(handlers))

    def find(self, topic: str, event_type: str) -> Handler | None:
        """Chooses as the node does: the first handler of the type, or else the first catch-all."""
        if topic.startswith((TIMER_TOPIC_PREFIX, KEYED_TOPIC_PREFIX)):
            # A buffered signal becomes a dead letter of this topic, so it is redriven from here.
            redriven = (it for it in self.handlers if it.event_type == event_type)
            return (
                self.internal.get(event_type) if is_reserved(event_type) else next(redriven, None)
            )
        for wanted in (event_type, None):
            for handler in self.handlers:
                if handler.event_type == wanted and handler.reads(topic):
                    return handler
        return None

    def handles_timer(self, name: str) -> bool:
        """Whether a timer with this name would find a handler."""
        return name in self.timers or None in self.timers

    def to_json(self) -> dict[str, object]:
        """The plan in a request for a lease. Raises `PlanError` if it is incomplete."""
        if not self.handlers:
            raise PlanError(f"{self.name} has no event handler")
        # The node adds the handlers of signals. To it, all timers are one type with one handler.
        handlers = [
            handler
            for handler in self.handlers
            if handler.workflow_role != "signal" or handler.model in self.reactions
        ]
        handlers += [*list(self.timers.values())[:1], *self.internal.values()]
        if unhandled := self.reactions.keys() - {handler.model for handler in handlers}:
            name = name_of_model(unhandled.pop())
            raise PlanError(
                f"{self.name} reacts to dead letters of {name}, but has no handler for it"
            )
        return self.options | {
            "workers": self.workers,
            "propagate": self.propagate,
            "state_version": self.state_version,
            "handlers": [
                {
                    **handler.events(),
                    "batch": handler.is_batch,
                    "on_dead_letter": handler.model in self.reactions,
                    "max_silence_ms": self._max_silence_ms(handler),
                    **handler.policy(),
                    **self._workflow_fields(handler),
                }
                for handler in handlers
            ],
        }

    def _workflow_fields(self, handler: Handler) -> dict[str, object]:
        workflow = self.workflows.get(handler.event_type or "")
        return {"workflow": workflow.to_json()} if workflow else {}

    def _max_silence_ms(self, handler: Handler) -> int:
        timers = list(self.timers.values())
        return millis(max(it.max_silence for it in (timers if handler in timers else [handler])))


def name_of_model(model: Model) -> str:
    """The annotation as its author has written it."""
    return getattr(model, "__name__", str(model))


def _optional_millis(duration: Duration | None) -> int | None:
    return None if duration is None else millis(duration)
