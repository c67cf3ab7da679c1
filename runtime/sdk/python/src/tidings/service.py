"""A service is a named set of handlers, registered with decorators."""

import inspect
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import asdict, replace
from typing import Any, Generic, Literal, TypeVar, Unpack, cast, get_args, overload

from pydantic import TypeAdapter

from ._answer_reader import AnswersType, parse_ended_ask
from ._consumer import Consumer
from ._decimals import parser_of
from ._key_by import KeyBy, add_keyed_handler
from ._protocol import ANSWERS_TYPE_PREFIX, TICK_TOPIC_PREFIX, TIMER_TOPIC_PREFIX, TIMER_TYPE
from ._signature import bind, event_of, name_of
from .cancellation import EventRef
from .client import AsyncClient, Published
from .cx import SERVICE_NAME
from .duration import Duration, millis, seconds
from .errors import PlanError, ServiceError
from .event import AnyEvent, Event, RawEvent, Tick, Timer, declaration_of
from .failure import describe
from .instance import lifespan
from .plan import (
    Batching,
    Function,
    Handler,
    HandlerOptions,
    Hook,
    Limit,
    Plan,
    Retry,
    Schedule,
    WorkflowOptions,
    WorkflowPlan,
    name_of_model,
)
from .postgres import AsyncTransaction, Postgres
from .state import State, StateType
from .supervision import Resource, Restart, Value

_Function = TypeVar("_Function", bound=Callable[..., Any])
_Hook = TypeVar("_Hook", bound=Hook)
_Task = TypeVar("_Task", bound=Callable[[], Awaitable[object]])

_EVENT_FORMS = {"(event, cx)": slice(0, 2), "(event)": slice(0, 1)}
_WORKFLOW_FORMS = {"(event, wf)": slice(0, 2)}
_BATCH_FORMS = {"(batch)": slice(0, 1)}
_TIMER_FORMS = {"(timer, cx)": slice(0, 2), "(cx)": slice(1, 2)}
_TICK_FORMS = {"(tick, cx)": slice(0, 2), "(tick)": slice(0, 1), "no arguments": slice(0, 0)}
_REACTION_FORMS = {"(event, error, cx)": slice(0, 3), "(event, error)": slice(0, 2)}

_WORKFLOW_DEFAULTS = HandlerOptions(cancellable=True, on_max_attempts="pause_key")
# How long a finished run can be kept, in seconds.
_RETENTION_MIN = 600
_RETENTION_MAX = 365 * 24 * 3600


class Service(Generic[State]):
    """A named set of handlers. All instances that run it share its events.

    Args:
        name: The durable name under which the cluster stores positions, state and dead letters.
        workers: The number of keys that this process handles concurrently, from 1 to 1,024.
        database: Gives each handler a transaction in `cx.db`, which commits once per event. For the
            Django ORM, pass a `tidings.django.Database`.
        state: Gives each key a state of this type, which can be any type that Pydantic supports.
        initial: Creates a new key's state. The default calls `state` without arguments.
        version: Increment it when you rename, remove or convert a state field. An older process
            never receives newer state. Adding a field with a default does not require a new
            version.
        upgrade: Migrates a state, given its old version and decoded JSON. By default that JSON is
            validated as the current type, and its key waits if a field would be lost. The result is
            stored once a handler changes it.
        start: Where a new service starts reading. Without it, the service starts at the earliest
            retained event, but a stateful or broadcast service is rejected if retention has
            deleted earlier events.
        timeout: The default handler timeout.
        retry: The default retry policy.
        limit: A concurrency and rate limit for the whole service.
        limit_per_key_prefix: A separator and a limit for each tenant. With `":"`, the tenant
            of the key `acme:17` is `acme`.
        batch: The batch size and maximum wait.
        broadcast: Delivers every event to every process, for example to maintain an in-memory
            cache.
        propagate: Headers that emitted events inherit from the handled event.
        ignore: Event types to acknowledge deliberately without a handler.
        escalate_after: Exits the process if a resource or a task keeps crashing for this long. By
            default they restart forever.
    """

    def __init__(
        self,
        name: str,
        *,
        workers: int = 8,
        database: Postgres | None = None,
        state: type[State] | None = None,
        initial: Callable[[], State] | None = None,
        version: int = 1,
        upgrade: Callable[[int, Any], State] | None = None,
        start: Literal["earliest", "latest"] | None = None,
        timeout: Duration = 30,
        retry: Retry | None = None,
        limit: Limit | None = None,
        limit_per_key_prefix: tuple[str, Limit] | None = None,
        batch: Batching | None = None,
        broadcast: bool = False,
        propagate: Iterable[str] = (),
        ignore: Iterable[str] = (),
        escalate_after: Duration = math.inf,
    ) -> None:
        if not SERVICE_NAME.fullmatch(name):
            raise PlanError(f"the name {name!r} may contain only a-z, 0-9, _, - and single dots")
        if database is not None:
            _check_database(name, database, state is not None, broadcast)
        self.name = name
        self.state_type: StateType[State] | None = None
        if state is not None:
            self.state_type = StateType(
                TypeAdapter(state), version, upgrade, "state", initial or state
            )
            _check_initial(name, self.state_type)
        elif initial or upgrade or version != 1:
            raise PlanError(f"{name} needs `state=` to use initial, version or upgrade")
        options: dict[str, object] = {
            "from": start,
            "broadcast": broadcast,
            "ignore": _names(ignore),
        }
        if limit:
            options["limit"] = asdict(limit)
        if limit_per_key_prefix:
            separator, tenant_limit = limit_per_key_prefix
            options["limit_per_key_prefix"] = {"separator": separator, **asdict(tenant_limit)}
        if batch:
            options["batch"] = {"size": batch.size, "wait_ms": millis(batch.wait)}
        self._plan = Plan(
            name,
            workers,
            self.state_type,
            database,
            _names(propagate),
            seconds(escalate_after),
            options,
        )
        self._defaults = HandlerOptions(timeout=timeout, retry=retry or Retry())
        self._consumer: Consumer | None = None

    @overload
    def on(self, function: _Function, /) -> _Function: ...

    @overload
    def on(
        self,
        /,
        *,
        topic: str | None = None,
        key_by: KeyBy | None = None,
        **options: Unpack[HandlerOptions],
    ) -> Callable[[_Function], _Function]: ...

    def on(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        topic: str | None = None,
        key_by: KeyBy | None = None,
        **options: Unpack[HandlerOptions],
    ) -> Any:
        """Registers a handler. Its first parameter's annotation determines the event type.

        Example:
            @catalog.on(timeout=10)
            async def paid(event: OrderPaid, cx: tidings.Cx) -> None:
                cx.emit(StockTaken(order_id=event.order_id))

        Returning acknowledges the event. The return value is the reply to `ask`, or a ticket for
        replying later. Any exception other than `Fatal` or `Skip` retries the event, and so does
        `sys.exit`. Events are delivered at least once. Each call has its own context variables.

        The handler takes `(event, cx)`, `(event)` or `(batch: Batch[YourEvent])`. A plain `def`
        runs in a thread. `topic` overrides the event type's topic, and can be a pattern.

        In a stateful service, `key_by` chooses the key whose state the handler gets, as in
        `key_by=lambda sale: sale.bidder`. If it returns `None`, the event is skipped. It does not
        apply to requests, answers or batches.

        With the annotation `Answers[YourRequest]`, the handler receives the answers to `cx.ask`.

        A tombstone, which deletes its key in Kafka, is skipped. With the annotation
        `YourEvent | None`, the handler receives `None` instead.
        """

        def add(function: _Function) -> _Function:
            annotation = event_of(function)
            model, is_batch = annotation.model, annotation.is_batch
            if model is None:
                raise PlanError(
                    f"annotate the first parameter of {name_of(function)} with its event"
                )
            if isinstance(model, AnswersType):
                if key_by is not None:
                    raise _misplaced_key_by(function)
                self._add_answers(function, model, topic, options)
                return function
            declared = declaration_of(model)
            bound = bind(function, _BATCH_FORMS if is_batch else _EVENT_FORMS)
            handler = self._handler(
                bound, topic or declared.topic, declared.type, model, is_batch, options
            )
            handler = replace(handler, takes_tombstones=annotation.takes_tombstones)
            if key_by is None:
                self._open_plan().add_handler(handler)
            else:
                add_keyed_handler(self._open_plan(), handler, key_by)
            return function

        return add(function) if function else add

    @overload
    def workflow(self, function: _Function, /) -> _Function: ...

    @overload
    def workflow(
        self,
        /,
        *,
        receives: Iterable[type[Event]] = (),
        if_running: Literal["queue", "skip"] = "queue",
        keep_for: Duration | None = None,
        keep_failed_for: Duration | None = None,
        **options: Unpack[WorkflowOptions],
    ) -> Callable[[_Function], _Function]: ...

    def workflow(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        receives: Iterable[type[Event]] = (),
        if_running: Literal["queue", "skip"] = "queue",
        keep_for: Duration | None = None,
        keep_failed_for: Duration | None = None,
        **options: Unpack[WorkflowOptions],
    ) -> Any:
        """Adds a workflow: a function that can wait for months. Its event starts a run.

        Example:
            @approval.workflow(receives=[Decide])
            async def claim(request: Claim, wf: tidings.Workflow) -> bool:
                await wf.step("mail", send_mail)
                decision = await wf.receive("decision", Decide, timeout=timedelta(days=3))
                return decision is not None and decision.is_approved

        See `Workflow` for the rules. A plain `def` takes a `BlockingWorkflow`. A key has one open
        run at a time, and its other handlers keep working while that run waits.

        The return value, at most 64 KiB, is the run's result and the request's reply. `Fatal`, or a
        `StepFailed` that is re-raised after a compensation, fails the run. An uncaught `StepFailed`
        pauses the key. Other exceptions are retried, and then pause it too.

        Args:
            receives: The signal types for `Workflow.receive`. Signals must have the run's key.
                List the start type for signal-with-start: it then signals an open run.
            if_running: What happens to a start with a different ID while the key has an open run.
            keep_for: How long a finished run keeps its ID, result and timeline, from 10 minutes to
                365 days. The default is a day. After that, its ID starts a new run.
            keep_failed_for: How long a failed run stays visible, within the same range. The default
                is a week.
            options: `timeout`, `retry` and the other `WorkflowOptions`.
        """

        def add(function: _Function) -> _Function:
            annotation = event_of(function)
            model = annotation.model
            if not isinstance(model, type) or annotation.is_batch or annotation.takes_tombstones:
                raise PlanError(
                    f"annotate the first parameter of {name_of(function)} with one start event"
                )
            _check_workflow(self._plan, [model, *signals.values()])
            declared, bound = declaration_of(model), bind(function, _WORKFLOW_FORMS)
            chosen = _WORKFLOW_DEFAULTS | cast(HandlerOptions, options)
            start = self._handler(bound, declared.topic, declared.type, model, False, chosen)
            start = replace(start, workflow_role="start")
            workflow = WorkflowPlan(start, signals, if_running == "skip", kept_ms, failed_kept_ms)
            self._open_plan().add_workflow(declared.type, workflow)
            return function

        if unknown := options.keys() - WorkflowOptions.__optional_keys__:
            raise PlanError(f"a workflow has no option {min(unknown)!r}")
        if if_running not in ("queue", "skip"):
            raise PlanError(f"if_running is {if_running!r}, but must be 'queue' or 'skip'")
        if isinstance(receives, type):
            raise PlanError(f"write receives=[{receives.__name__}]")
        kept_ms = _retention_ms("keep_for", keep_for)
        failed_kept_ms = _retention_ms("keep_failed_for", keep_failed_for)
        signals = {declaration_of(model).type: model for model in receives}
        return add(function) if function else add

    def on_any(
        self, topics: str, **options: Unpack[HandlerOptions]
    ) -> Callable[[_Function], _Function]:
        """Adds a catch-all handler, which takes `AnyEvent` or `Batch[AnyEvent]`.

        It receives the events that no other handler matches. `topics` is a topic name, or a pattern
        such as `orders.*` or `*`, which also matches topics created later.
        """

        def add(function: _Function) -> _Function:
            annotation = event_of(function)
            model, is_batch = annotation.model, annotation.is_batch
            if model not in (AnyEvent, Any, object, None):
                raise PlanError(f"{name_of(function)} must take an AnyEvent, or use on(topic=...)")
            bound = bind(function, _BATCH_FORMS if is_batch else _EVENT_FORMS)
            self._open_plan().add_handler(
                self._handler(bound, topics, None, AnyEvent, is_batch, options)
            )
            return function

        if not isinstance(topics, str):
            raise PlanError('write @service.on_any("*"), or name other topics')
        return add

    def timer(
        self, name: str | None = None, **options: Unpack[HandlerOptions]
    ) -> Callable[[_Function], _Function]:
        """Adds a timer handler, which takes `(cx)` or `(timer, cx)`.

        Without a name, it handles the timers that have no handler of their own. All timers in a
        service must share the same options, except for `timeout` and `max_silence`.
        """

        def add(function: _Function) -> _Function:
            bound = bind(function, _TIMER_FORMS)
            handler = self._handler(
                bound, TIMER_TOPIC_PREFIX + self.name, TIMER_TYPE, Timer, False, options
            )
            self._open_plan().add_timer(name, handler)
            return function

        if not isinstance(name, str | None):
            raise PlanError('write @service.timer("name"), or @service.timer() for all names')
        return add

    def cron(
        self,
        expression: str,
        *,
        zone: str = "UTC",
        name: str | None = None,
        **options: Unpack[HandlerOptions],
    ) -> Callable[[_Function], _Function]:
        """Declares a cron schedule, and adds its handler: `(tick, cx)`, `(tick)` or `()`.

        Example:
            @catalog.cron("0 2 * * *", zone="Europe/Berlin", timeout=600)
            async def nightly(tick: tidings.Tick, cx: tidings.Cx) -> None:
                await write_report(tick.due.date())

        `expression` has the fields minute, hour, day, month and weekday. `name` may contain a-z,
        0-9, `_` and `-`, and defaults to the function's name. An invalid value raises `PlanError`
        when the service starts.

        Each tick goes to one process, and restarts do not affect the schedule. A tick waits until
        the previous one is handled, and missed ticks are coalesced into one.
        """

        def add(function: _Function) -> _Function:
            schedule = Schedule(name=name or name_of(function), cron=expression, zone=zone)
            topic = TICK_TOPIC_PREFIX + self.name
            tick_type = f"tidings.tick.{schedule['name']}.v1"
            bound = bind(function, _TICK_FORMS)
            handler = self._handler(bound, topic, tick_type, Tick, False, options)
            self._open_plan().add_handler(replace(handler, schedule=schedule))
            return function

        if not isinstance(expression, str):
            raise PlanError('write @service.cron("0 2 * * *"), with the times of the schedule')
        return add

    def on_dead_letter(self, reaction: _Function) -> _Function:
        """Adds a reaction that runs right before an event is dead-lettered.

        It takes `(event: YourEvent, error: FinalError, cx)`, and cannot access state. Its emitted
        events and its replies to tickets are stored with the dead letter. If it fails, only the
        dead letter is stored. To react for an answer handler, use the same first annotation as that
        handler.
        """
        model = event_of(reaction).model
        if model is None:
            raise PlanError(f"annotate the first parameter of {name_of(reaction)} with its event")
        if model in self._plan.reactions:
            raise PlanError(
                f"{self.name} has two reactions to dead letters of {name_of_model(model)}"
            )
        bound = bind(reaction, _REACTION_FORMS)
        self._check_fits_database(bound)
        self._open_plan().reactions[model] = bound
        return reaction

    def around(self, hook: _Hook) -> _Hook:
        """Runs a hook around each handler call, for metrics and error reporting.

        Example:
            @catalog.around
            async def measure(cx: tidings.Cx, call_next: tidings.Next) -> None:
                with DURATION.labels(cx.event_type).time():
                    await call_next()

        If the hook returns, the event is acknowledged, even if the hook caught an exception. The
        first hook is the outermost. For a batch, it receives the first event's context.

        For a workflow, it runs around each event that reaches a run. It can reject a new start or
        signal, but cannot suppress a run's failure.
        """
        self._open_plan().hooks.append(hook)
        return hook

    def resource(self, generator: Callable[[], AsyncIterator[Value]]) -> Resource[Value]:
        """Adds a resource, which is opened before the first event and closed after the last.

        Example:
            @catalog.resource
            async def pool() -> AsyncIterator[asyncpg.Pool]:
                async with asyncpg.create_pool(DATABASE_URL) as opened:
                    yield opened

        Handlers use `pool.value`. A failed start is retried with a backoff of at most 10 s.
        Meanwhile the service is not ready, and its events go to other processes.
        """
        if not inspect.isasyncgenfunction(generator):
            raise PlanError(f"the resource {name_of(generator)} must be an `async def` that yields")
        resource: Resource[Value] = Resource(generator)
        self._open_plan().resources.append(resource)
        return resource

    @overload
    def task(self, function: _Task, /) -> _Task: ...

    @overload
    def task(self, /, *, restart: Restart = "permanent") -> Callable[[_Task], _Task]: ...

    def task(
        self,
        function: Callable[[], Awaitable[object]] | None = None,
        /,
        *,
        restart: Restart = "permanent",
    ) -> Any:
        """Runs an `async def` without arguments as a background task, until the service stops.

        A `permanent` task restarts whenever it ends, a `transient` task only after an exception,
        and a `temporary` task never. The backoff is at most 10 s.
        """

        def add(function: _Task) -> _Task:
            if not bind(function, {"no arguments": slice(0, 0)}).is_async:
                raise PlanError(f"the task {name_of(function)} must be an `async def`")
            self._open_plan().tasks.append((function, restart))
            return function

        if restart not in get_args(Restart):
            raise PlanError(f"restart is {restart!r}, but it must be one of {get_args(Restart)}")
        return add(function) if function else add

    def lifespan(self, app: object = None) -> AbstractAsyncContextManager[None]:
        """Runs the service inside a web server: `FastAPI(lifespan=service.lifespan)`."""
        return lifespan(self)(app)

    def ready(self) -> bool:
        """Whether this instance of the service is working, for a readiness probe.

        A broadcast service is ready only after it has handled the events published before it
        started.
        """
        return self._consumer is not None and self._consumer.is_ready

    @property
    def client(self) -> AsyncClient:
        """The running service's client. Raises `ServiceError` if the service is not running."""
        if self._consumer is None:
            raise ServiceError(f"{self.name} is not running; start it, or use a tidings.Client")
        return self._consumer.process.client

    async def wait_for(self, event: EventRef, *, timeout: Duration | None = None) -> None:
        """Waits until this running service has settled an event; see `AsyncClient.wait_for`.

        A broadcast service waits for its copy in this process, so a route can read its own write.
        """
        await self.client._wait_for_service(self._current_service, event, timeout)

    def _current_service(self) -> str:
        return self._consumer.service if self._consumer else self.name

    @overload
    async def publish(
        self,
        event: Event | RawEvent,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Published: ...

    @overload
    async def publish(
        self,
        event: Event | RawEvent,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: AsyncTransaction,
    ) -> str: ...

    async def publish(
        self,
        event: Event | RawEvent,
        *,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        within: Any = ...,
    ) -> Published | str:
        """Publishes an event with `client`, for example from a web route.

        With `within`, the event is published if that transaction commits.
        """
        return await self.client.publish(event, id=id, headers=headers, within=within)

    def _open_plan(self) -> Plan:
        if self._consumer:
            raise PlanError(f"{self.name} cannot be changed while it runs")
        return self._plan

    def _add_answers(
        self,
        function: Callable[..., Any],
        model: AnswersType,
        topic: str | None,
        options: HandlerOptions,
    ) -> None:
        if topic:
            raise PlanError(f"{name_of(function)} takes answers, which have no topic")
        bound, topic = bind(function, _EVENT_FORMS), TIMER_TOPIC_PREFIX + self.name
        handlers = {
            name: self._handler(bound, topic, ANSWERS_TYPE_PREFIX + name, model, False, options)
            for name in sorted(model.by_type())
        }
        self._open_plan().add_answers(handlers)

    def _check_fits_database(self, function: Function) -> None:
        # A decorator can hide an `async def` behind a plain function.
        is_async = function.is_async or inspect.iscoroutinefunction(inspect.unwrap(function.call))
        if (database := self._plan.database) and not database._serves(is_async):
            kind, form = ("blocks", "def") if is_async else ("is asynchronous", "async def")
            raise PlanError(
                f"the database of {self.name} {kind}, so write `{form} {name_of(function.call)}`"
            )

    def _handler(
        self,
        function: Function,
        topic: str,
        event_type: str | None,
        model: Any,
        is_batch: bool,
        options: HandlerOptions,
    ) -> Handler:
        if "key_by" in options:
            raise _misplaced_key_by(function.call)
        if unknown := options.keys() - HandlerOptions.__optional_keys__:
            raise PlanError(f"a handler has no option {min(unknown)!r}")
        self._check_fits_database(function)
        options = self._defaults | options
        timeout = seconds(options["timeout"])
        if timeout <= 0:
            raise PlanError(f"the timeout of {name_of(function.call)} must be above 0")
        parse = _parser_of(model)
        return Handler(function, topic, event_type, model, parse, is_batch, timeout, options)


def _parser_of(model: Any) -> Callable[[bytes], object]:
    if isinstance(model, AnswersType):
        return parse_ended_ask
    return AnyEvent if model is AnyEvent else parser_of(model)


def _misplaced_key_by(function: Callable[..., Any]) -> PlanError:
    return PlanError(
        f"{name_of(function)} cannot use key_by, which is not for catch-alls, timers, schedules "
        "or answers"
    )


def _names(names: Iterable[str]) -> list[str]:
    found = [names] if isinstance(names, str) else list(names)
    for name in found:
        if not isinstance(name, str):
            raise PlanError(f'{name!r} is not a name; write a string, such as "order.placed.v1"')
    return found


def _check_database(name: str, database: object, has_state: bool, is_broadcast: bool) -> None:
    if not isinstance(database, Postgres):
        raise PlanError(f"write database=tidings.Postgres(...) for {name}")
    if has_state:
        raise PlanError(
            f"{name} cannot have both a database and keyed state, which cannot commit together"
        )
    if is_broadcast:
        raise PlanError(f"{name} cannot broadcast, because each event changes its database once")


def _check_workflow(plan: Plan, models: list[type]) -> None:
    if plan.database:
        raise PlanError(
            f"{plan.name} has a database, which cannot commit together with a workflow; move the "
            "workflow to another service, and let it ask this one or write in a step"
        )
    if plan.options["broadcast"]:
        raise PlanError(
            f"{plan.name} is a broadcast service, which cannot store runs; "
            "move the workflow to another service"
        )
    for model in models:
        if declaration_of(model).key is None:
            raise PlanError(f"runs belong to keys, so declare {model.__name__} with a `key`")


def _retention_ms(option: str, duration: Duration | None) -> int | None:
    if duration is None:
        return None
    if not _RETENTION_MIN <= seconds(duration) <= _RETENTION_MAX:
        raise PlanError(f"{option} is {duration!r}, but must be 10 minutes to 365 days")
    return millis(duration)


def _check_initial(name: str, state_type: StateType) -> None:
    try:
        state_type.encode_change(state_type.initial(), state_type.load_initial())
    except Exception as error:
        raise PlanError(
            f"{name} cannot create a new key's state, so it needs defaults for all fields, "
            f"or `initial=`: {describe(error)}"
        ) from error
