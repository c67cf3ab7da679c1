"""The program of the shared cases in Python; `languages.rs` describes it."""

import asyncio
import json
import os
import signal
import sys
import time
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from pathlib import Path

from pydantic import BaseModel, Field

import tidings
from tidings import Cx, Limit, Retry, Service, Ticket

NAME = os.environ["TIDINGS_PROGRAM_VERSION"]


class Job(tidings.Event, topic="jobs", type="job.v1", key="key"):
    key: str
    action: str


class Hurried(tidings.Event, topic="jobs", type="hurried.v1", key="key"):
    key: str


class Done(tidings.Event, topic="results", type="done.v1", key="key"):
    key: str
    text: str


class Leaked(tidings.Event, topic="secrets", type="leaked.v1", key="key"):
    key: str


class Account(BaseModel):
    balance: int = 0


class Deposit(tidings.Request[Account], topic="accounts", type="deposit.v1", key="key"):
    key: str
    amount: int


class Change(tidings.Event, topic="accounts", type="change.v1", key="key"):
    key: str
    action: str


class Review(tidings.Event, topic="accounts", type="review.v1", key="key"):
    key: str


def note(id: str, step: str) -> None:
    with open("handled", "a") as journal:
        journal.write(json.dumps({"process": NAME, "id": id, "step": step}) + "\n")


async def work(cx: Cx) -> None:
    note(cx.event_id, f"start {cx.attempt}")
    await stay_while_held(cx.event_id)


async def stay_while_held(id: str) -> None:
    try:
        while os.path.exists(f"hold-{id}"):
            await asyncio.sleep(0.005)
    except asyncio.CancelledError:
        note(id, "cancelled")
        raise
    note(id, "end")


async def ask_in_handler(cx: Cx) -> None:
    request = Deposit(key=cx.key, amount=1)
    with suppress(tidings.AskedByHandler):
        await cx.client.ask("accounts", request)
    try:
        with tidings.Client() as own:
            await asyncio.to_thread(own.ask, "accounts", request)
    except tidings.AskedByHandler:
        note(cx.event_id, "refused")
        raise


jobs = Service("jobs", propagate=["tenant"])


@jobs.on(retry=Retry(first=0.01, last=0.02, attempts=3))
async def do_job(job: Job, cx: Cx) -> None:
    await work(cx)
    if job.action in ("emit", "leak"):
        cx.emit(Done(key=job.key, text=f"attempt {cx.attempt}"))
    match "fail" if NAME == "broken" else job.action:
        case "fail":
            raise ConnectionError("the database is down")
        case "fatal":
            raise tidings.Fatal("the job makes no sense")
        case "skip":
            raise tidings.Skip("the job is outdated")
        case "wait" if cx.attempt <= 3:
            raise tidings.RetryIn(0.15, "not yet")
        case "emit" if cx.attempt == 1:
            raise ConnectionError("once more")
        case "leak":
            cx.emit(Leaked(key=job.key))
        case "follow_up":
            cx.emit(Job(key=job.key, action="succeed"))
        case "ask":
            await ask_in_handler(cx)
        case "crash_later":
            asyncio.get_running_loop().call_later(0.3, signal.raise_signal, signal.SIGKILL)
        case "crash":
            signal.raise_signal(signal.SIGKILL)


@jobs.on_dead_letter
async def given_up(job: Job, error: tidings.FinalError, cx: Cx) -> None:
    cx.emit(Done(key=job.key, text=error.reason))


@jobs.on(retry=Retry(attempts=1), timeout=0.1)
async def hurried(_: Hurried, cx: Cx) -> None:
    await work(cx)


class Errand(tidings.Event, topic="jobs", type="errand.v1", key="key"):
    key: str
    action: str


tenant = ContextVar("tenant", default="none")


@jobs.on(retry=Retry(first=0.01, last=0.02, attempts=3))
async def run_errand(errand: Errand, cx: Cx) -> None:
    match errand.action:
        case "set_tenant":
            note(cx.event_id, f"tenant {tenant.get()}")
            tenant.set(errand.key)
        case "publish":
            await cx.client.publish(Done(key=errand.key, text="published"))
        case _:
            sys.exit(0)


accounts = Service(
    "accounts",
    state=Account,
    version=2 if NAME == "canary" else 1,
    upgrade=lambda _, old: Account(balance=old["balance"] * 100),
)


@accounts.on
async def deposit(request: Deposit, cx: Cx[Account]) -> Account:
    cx.state.balance += request.amount
    await work(cx)
    if cx.state.balance < 0:
        raise tidings.Fatal("the account is overdrawn")
    return cx.state


@accounts.on
async def change(event: Change, cx: Cx[Account]) -> None:
    match event.action:
        case "set_timers":
            cx.set_timer("bonus", 0.02)
            cx.set_timer("fee", timedelta(hours=1))
        case "set_deadlines":
            cx.set_timer("bonus", timedelta(hours=1))
            cx.set_timer_at("bonus", datetime(1969, 12, 31, 23, tzinfo=UTC))
            cx.set_timer_at("fee", datetime(2100, 1, 1, tzinfo=UTC))
        case "remind":
            cx.set_timer("reminder", 0.02)
        case "cancel_fee":
            cx.cancel_timer("fee")
        case "expire":
            cx.expire_in(0.02)
        case "delete":
            cx.delete_state()
        case _:
            cx.state.balance += 1000
            raise tidings.Skip("the change is unknown")


@accounts.timer("bonus")
async def bonus(cx: Cx[Account]) -> None:
    cx.state.balance += 10


@accounts.timer("fee")
async def fee(cx: Cx[Account]) -> None:
    cx.state.balance -= 1


@accounts.timer("reminder")
async def remind(cx: Cx[Account]) -> None:
    cx.emit(Done(key=cx.key, text="reminder"))


@accounts.cron("0 2 * FEB MON#5", zone="Asia/Tokyo")
async def interest(tick: tidings.Tick, cx: Cx[Account]) -> None:
    cx.state.balance += len(tick.name)


if NAME == "canary":

    @accounts.on
    async def review(event: Review, cx: Cx[Account]) -> None:
        cx.state.balance += event.key == "ann"
        await work(cx)


class Entry(tidings.Event, topic="ledger", type="entry.v1", key="key", schema=False):
    key: str
    action: str


class Owner(BaseModel):
    name: str = ""
    phone: str | None = Field(default=None, exclude_if=lambda phone: phone is None)


class Line(BaseModel):
    text: str = ""
    fragile: int | None = Field(default=None, serialization_alias="fragile_out")


class Ledger(BaseModel):
    cents: int = 0
    owner: Owner = Owner()
    lines: list[Line] = []


ledger = Service("ledger", state=Ledger)


@ledger.on(on_max_attempts="pause_key")
async def enter(entry: Entry, cx: Cx[Ledger]) -> None:
    await work(cx)
    cx.state.cents += 1
    match entry.action:
        case "grow":
            cx.state.lines.append(Line(text="x" * 300_000))
        case "keep_fragile":
            cx.state.lines.append(Line(fragile=500))
        case "emit_nan":
            cx.emit(tidings.RawEvent("copies", "measured.v1", {"ratio": float("nan")}))


class Row(tidings.Event, topic="rows", type="row.v1", key="key"):
    key: str
    n_copies: int


class Watched(tidings.Event, topic="rows", type="watched.v1", key="key"):
    key: str


mirror = Service("mirror")


@mirror.on
async def fan_out(row: Row, cx: Cx) -> None:
    await work(cx)
    for _ in range(row.n_copies):
        cx.emit(tidings.RawEvent("copies", "copied.v1", bytes(10_000), row.key))


@mirror.on
async def watch(watched: Watched | None, cx: Cx) -> None:
    note(cx.event_id, "value" if watched else "tombstone")


@mirror.on_any("rows")
async def copy(event: tidings.AnyEvent, cx: Cx) -> None:
    is_json = not cx.header("content-type") and event.payload.startswith(b"{")
    note(cx.event_id, "json" if is_json else "bytes")
    for key in (cx.key, "other"):
        cx.emit(tidings.RawEvent("copies", "copied.v1", event.payload, key))


class Estimate(tidings.Request[float], topic="jobs", type="estimate.v1", key="key"):
    key: str


@jobs.on
async def estimate(_: Estimate) -> float:
    return float("nan")


class Stubborn(tidings.Event, topic="jobs", type="stubborn.v1", key="key"):
    key: str


@jobs.on(retry=Retry(first=0.01, last=0.02, attempts=3), timeout=0.1)
def stubborn(_: Stubborn, cx: Cx) -> None:
    note(cx.event_id, f"start {cx.attempt}")
    while os.path.exists(f"hold-{cx.event_id}"):
        time.sleep(0.005)
    note(cx.event_id, "end")


hog = Service("jobs", workers=1, timeout=0.1)


@hog.on
async def block(_: Job) -> None:
    time.sleep(3600)


audit = Service("audit")
newcomer = Service("newcomer", start="latest")
cache = Service("cache", broadcast=True)
limited = Service(
    "limited",
    limit=Limit(concurrency=2, per_second=20),
    limit_per_key_prefix=(":", Limit(concurrency=1)),
)


@audit.on_any("orders.*")
@newcomer.on_any("news")
@cache.on_any("prices")
@limited.on_any("calls")
async def record(_: tidings.AnyEvent, cx: Cx) -> None:
    await work(cx)


class Stay(tidings.Request[int], topic="hotels", type="stay.v1", key="hotel"):
    hotel: str


class Settle(tidings.Event, topic="trips", type="settle.v1", key="key"):
    key: str
    ticket: Ticket[int]
    nights: int


hotels = Service("hotels")


@hotels.on(cancellable=True)
async def stay(request: Stay, cx: Cx) -> int | Ticket[int]:
    if request.hotel.startswith("busy"):
        await toil(request.hotel)
    match request.hotel.split("-")[0]:
        case "later" | "relayed":
            ticket = cx.ticket(request, within=600, services=["trips"])
        case "hasty":
            ticket = cx.ticket(request, within=0, services=["trips"])
        case "private":
            ticket = cx.ticket(request, within=600)
        case "skipped":
            raise tidings.Skip("the hotel is unknown")
        case "closed":
            raise tidings.Fatal("closed for the winter")
        case _:
            return len(request.hotel)
    if request.hotel == "relayed":
        cx.emit(Settle(key=request.hotel, ticket=ticket, nights=100))
    else:
        cx.emit(Done(key=request.hotel, text=ticket))
    return ticket


class Edit(tidings.Event, topic="shelves", type="edit.v1", key=("room", "shelf")):
    room: str
    shelf: int
    action: str
    year: int
    title: str


class Book(BaseModel):
    note: str


BOOKS = tidings.Map(
    "books", tuple[int, str], Book, version=2, upgrade=lambda _, old: Book(note=f"old {old}")
)
OLD_BOOKS = tidings.Map("books", tuple[int, str], int)


def listing(books: list[tuple[tuple[int, str], Book]]) -> str:
    return ", ".join(f"{year} {title} {book.note}" for (year, title), book in books)


def note_of(book: Book | None) -> str:
    return book.note if book else "none"


shelves = Service("shelves", state=int)


@shelves.on
async def edit(event: Edit, cx: Cx[int]) -> None:
    cx.state += 1
    name, books = (event.year, event.title), cx.map(BOOKS)
    match event.action:
        case "put" | "put_and_skip":
            books.set(name, Book(note="new"))
        case "put_large":
            books.set(name, Book(note="x" * 300_000))
        case "put_old":
            cx.map(OLD_BOOKS).set(name, 7)
        case "look_old":
            with suppress(tidings.UnreadableState):
                await cx.map(OLD_BOOKS).get(name)
        case "take":
            books.remove(name)
        case "clear":
            books.clear()
        case "delete":
            cx.delete_state()
    last, edited = await books.range(reverse=True, limit=2), await books.get(name)
    note(cx.event_id, f"{await books.len()}: {listing(last)}")
    note(cx.event_id, note_of(edited))
    if event.action == "put_and_skip":
        raise tidings.Skip("the book is lost")


class Summary(BaseModel):
    nights: list[int] = []
    missing: list[str] = []
    error: str = ""
    n_pages: int = 0
    is_late: bool
    is_complete: bool = True


class Journey(tidings.Request[Summary], topic="trips", type="journey.v1", key="key"):
    key: str
    hotels: list[str]
    timeout_ms: int


class Donate(tidings.Event, topic="trips", type="donate.v1", key="room"):
    room: str
    shelf: int


class Browse(tidings.Request[list[str]], topic="trips", type="browse.v1", key="room"):
    room: str
    shelf: int


trips = Service("trips", state=list[Summary])


@trips.on(cancellable=True, priority="high")
async def journey(request: Journey, cx: Cx[list[Summary]]) -> Ticket[Summary]:
    ticket = cx.ticket(request, within=600)
    stays = [Stay(hotel=hotel) for hotel in request.hotels]
    cx.ask_all("hotels", stays, timeout=request.timeout_ms / 1000, context=ticket)
    return ticket


@trips.on
async def answered(pages: tidings.AnswerPages[Stay], cx: Cx[list[Summary]]) -> None:
    summary = Summary(is_late=pages.is_late)
    async for answers in pages:
        summary.n_pages += 1
        summary.is_complete &= answers.have_all_replied
        for answer in answers:
            summary.error += answer.error
            if answer.reply is None:
                summary.missing.append(f"{answer.index} {answer.request.hotel} {answer.outcome}")
            else:
                summary.nights.append(answer.reply)
    cx.reply_to(pages.context(Ticket[Summary]), summary)
    cx.state.append(summary)


@trips.on
async def settle(event: Settle, cx: Cx[list[Summary]]) -> None:
    note(cx.event_id, "sent" if cx.reply_to(event.ticket, event.nights) else "expired")


@trips.on
async def donate(event: Donate, cx: Cx[list[Summary]]) -> None:
    cx.emit(Edit(room=event.room, shelf=event.shelf, action="put", year=1, title="gift"))


@trips.on
async def browse(request: Browse, cx: Cx[list[Summary]]) -> list[str]:
    keys = [f"{key} {n}" async for key, n in cx.client.states(shelves, prefix=(request.room,))]
    key = (request.room, request.shelf)
    books = cx.client.map(shelves, key, BOOKS)
    last = await cx.client.state_with_entries(shelves, key, BOOKS, reverse=True, limit=1)
    return [
        f"keys: {', '.join(keys)}",
        f"count: {await books.len()}",
        f"one: {note_of(await books.get((19, 'a')))}",
        f"prefix: {listing(await books.range(prefix=19))}",
        f"after: {listing(await books.range(after=(19, 'a')))}",
        f"last of {last.state}: {listing(last.entries)}",
    ]


class Transfer(tidings.Event, topic="banks", type="transfer.v1", key="key"):
    key: str


class Credit(tidings.Request[int], topic="banks", type="credit.v1", key="key"):
    key: str


def bank(name: str, partner: str) -> Service[int]:
    service = Service(name, state=int, propagate=["padding"])

    @service.on
    async def transfer(event: Transfer, cx: Cx[int]) -> None:
        cx.ask(partner, Credit(key=event.key), timeout=3600)

    @service.on
    async def credit(_: Credit, cx: Cx[int]) -> int:
        cx.state += 1
        return 1000

    @service.on
    async def credited(answers: tidings.Answers[Credit], cx: Cx[int]) -> None:
        cx.state += sum(answer.reply or 0 for answer in answers)

    return service


def cancel(client: tidings.Client) -> None:
    for id in ["reminder/kept", "reminder/unwanted"]:
        client.schedule(Done(key="reminder", text="later"), timedelta(hours=2), id=id)
    for id in ["reminder/unwanted", "reminder/unwanted", "reminder/foreign"]:
        note("canceller", "cancelled" if client.cancel(id).count > 0 else "not found")


def call(client: tidings.Client) -> None:
    for id, amount, timeout in [
        ("ask-twice", 5, 30),
        ("ask-twice", 5, 30),
        ("ask-too-much", -100, 30),
        ("ask-late", 2, 0.5),
    ]:
        try:
            request = Deposit(key="caller", amount=amount)
            account = client.ask("accounts", request, id=id, timeout=timeout)
            note("caller", f"balance {account.balance}")
        except tidings.AskTimeout as error:
            note("caller", "timeout")
            account = client.wait_for_reply(
                "accounts", Deposit, id=error.event_id, offset=error.offset, timeout=30
            )
            note("caller", f"balance {account.balance}")
        except tidings.DeadLettered:
            note("caller", "dead letter")


class Export(tidings.Request[str], topic="exports", type="export.v1", key="key"):
    key: str
    action: str


class Archive(tidings.Event, topic="exports", type="archive.v1", key="key"):
    key: str


class Parcel(tidings.Event, topic="exports", type="parcel.v1", key="key"):
    key: str


class Receipt(BaseModel):
    key: str


exports = Service("exports", timeout=600)


@exports.on(retry=Retry(first=0.01, last=0.02, attempts=2), cancellable=True)
async def export(request: Export, cx: Cx) -> str:
    id, action = cx.event_id, request.action
    note(id, f"start {cx.attempt}")
    if action == "supersede":
        note(id, summary_of(await cx.cancel_key("exports", request.key)))
    cents = cx.attempt if action == "drift" else 950
    input = {"user": 'Zoë "€"\n', "cents": cents, "rates": [1.0, 1.5e-7, None, True]}
    receipt = await cx.step("charge", lambda key: charge(id, key), returns=Receipt, input=input)
    if action in ("stumble", "drift") and cx.attempt == 1:
        raise ConnectionError(f"{id} has stumbled")
    try:
        cover = await cx.step("insure", lambda key: insure(id, key))
    except tidings.StepFailed as failed:
        cover = failed.text
    if action == "stumble" and cx.attempt == 2:
        raise ConnectionError(f"{id} has stumbled")
    cx.progress(2, 3, "printing")
    await cx.step("print", lambda key: print_out(id, key))
    note(id, f"done with {receipt.key} and {cover}")
    return receipt.key


@exports.on
async def archive(_: Archive, cx: Cx) -> None:
    await work(cx)


@exports.on(cancellable=True)
async def parcel(_: Parcel, cx: Cx) -> None:
    id = cx.event_id
    await cx.step("charge", lambda key: charge(id, key), returns=Receipt)
    try:
        await cx.step("print", lambda key: print_out(id, key))
    except tidings.StepFailed:
        await cx.step("charge" if id == "misnamed" else "reimburse", lambda _: reimburse(id))
        raise


async def reimburse(id: str) -> None:
    if os.path.exists(f"jam-{id}"):
        raise tidings.Fatal("the bank rejects our key")
    note(id, "reimbursed")


async def charge(id: str, key: str) -> Receipt:
    note(id, f"charge {key}")
    return Receipt(key=key)


async def insure(id: str, key: str) -> str:
    note(id, f"insure {key}")
    raise tidings.Fatal("no cover")


async def print_out(id: str, key: str) -> None:
    note(id, f"print {key}")
    if os.path.exists(f"jam-{id}"):
        raise ConnectionError(f"{id} has jammed the printer")
    await stay_while_held(id)


def summary_of(cancelled: tidings.Cancelled) -> str:
    behind = ", behind" if cancelled.is_outbox_behind else ""
    return f"{cancelled.outcome} {cancelled.count}, refused {cancelled.refused}{behind}"


def cancel_rows(client: tidings.Client) -> None:
    note("latecomer", summary_of(client.cancel_event("exports", "row", topic="exports")))
    note("latecomer", summary_of(client.cancel_key("exports", "row")))
    note("latecomer", summary_of(client.cancel("row")))


def withdraw(client: tidings.Client) -> None:
    def tell(cancelled: tidings.Cancelled) -> None:
        note("customer", summary_of(cancelled) + (", running" if cancelled.was_running else ""))

    for id in ["own-archive", "own-finished", "own-waiting", "own-waiting"]:
        try:
            tell(client.cancel_event("exports", id, topic="exports"))
        except tidings.Refused as error:
            note("customer", "not cancellable" if error.code == "T0329" else str(error))
    tell(client.cancel_key("exports", "own"))
    request = Export(key="own", action="")
    tell(client.cancel_event("exports", client.publish(request, id="own-regretted")))
    try:
        client.ask("exports", request, id="own-asked", timeout=60)
    except tidings.AskCancelled:
        note("customer", "no reply")


class Newsletter(tidings.Event, topic="mails", type="newsletter.v1", key="key"):
    key: str


class Reset(tidings.Event, topic="mails", type="reset.v1", key="key"):
    key: str


class Chore(tidings.Event, topic="chores", type="chore.v1", key="key"):
    key: str


async def toil(id: str) -> None:
    note(id, "start")
    await asyncio.sleep(0.02)


mails = Service("mails", workers=1)


@mails.on
async def send_newsletter(_: Newsletter, cx: Cx) -> None:
    await toil(cx.event_id)


@mails.on(priority="high")
async def send_reset(_: Reset, cx: Cx) -> None:
    await toil(cx.event_id)


chores = Service("chores", state=int, workers=1)


@chores.on
async def do_chore(chore: Chore, cx: Cx[int]) -> None:
    if chore.key in ("chore-0", "endless"):
        cx.set_timer("alarm", 0.2)
    await toil(cx.event_id)


@chores.timer("alarm", retry=Retry(first=0.001, last=0.001), wait_limit=0.001)
async def alarm(cx: Cx[int]) -> None:
    if cx.key == "endless":
        raise OSError("down") if cx.attempt <= 21 else tidings.RetryIn(1, "not yet")
    await toil("chore-alarm")


metered = Service("metered", limit=Limit(per_minute=40))
metered.on_any("metered")(record)


class Checkout(tidings.Event, topic="checkouts", type="checkout.v1", key="key"):
    key: str
    action: str


class Payout(tidings.Event, topic="payouts", type="payout.v1", key="key"):
    key: str
    action: str


async def call_api(id: str, name: str, key: str) -> None:
    note(id, f"call {name} {key}")
    file = Path(f"status-{id}-{name}")
    status = file.read_text() if file.exists() else ""
    if status == "503 once":
        file.unlink()
    if status.startswith("503"):
        raise ConnectionError("503")
    if status == "401":
        raise tidings.Fatal("401")
    await stay_while_held(f"{id}-{name}")
    note(id, f"did {name}")


async def scan_pages(cx: Cx) -> None:
    id = cx.event_id

    async def scan(n: int, key: str) -> str:
        await call_api(id, f"scan-{n}", key)
        return os.urandom(450_000).hex()

    for n in range(5):
        page = await cx.step(f"scan-{n}", partial(scan, n))
        note(id, f"read {len(page)} {page[-16:]}")
    try:
        await cx.step("mail", partial(call_api, id, "mail"))
    except tidings.StepFailed:
        note(id, "caught a failure")
    await cx.step("confirm", partial(call_api, id, "confirm"))


checkouts = Service("checkouts")


@checkouts.on
async def checkout(order: Checkout, cx: Cx) -> None:
    if order.action == "scan":
        return await scan_pages(cx)
    id = cx.event_id
    await cx.step("charge", partial(call_api, id, "charge"))
    ship = partial(call_api, id, "ship")
    try:
        match order.action:
            case "two_attempts":
                await cx.step("ship", ship, attempts=2, backoff=(0.1, 0.1))
            case "deadline":
                await cx.step("ship", ship, retry_for=0.3)
            case "timeout":
                await cx.step("ship", ship, attempts=2, backoff=(0.1, 0.1), timeout=0.1)
            case "nested":
                await cx.step("deliver", lambda _: cx.step("ship", ship), attempts=1)
            case "with_mail":
                mail = partial(call_api, id, "mail")
                await asyncio.gather(cx.step("mail", mail), cx.step("ship", ship))
            case _:
                await cx.step("ship", ship)
    except Exception as error:
        is_unknown = isinstance(error, tidings.StepFailed) and error.outcome_unknown
        note(id, "caught an unknown outcome" if is_unknown else "caught a failure")
        await cx.step("refund", partial(call_api, id, "refund"))
        raise
    await cx.step("confirm", partial(call_api, id, "confirm"))


PAID = tidings.Map("paid", int, int)
payouts = Service("payouts", state=int)


@payouts.on
async def pay_out(payout: Payout, cx: Cx[int]) -> None:
    async def mistake(_: str) -> object:
        match payout.action:
            case "write_map":
                cx.map(PAID).set(1, 950)
            case "write_state":
                cx.state += 950
            case "set_expiry":
                cx.expire_in(3600)
            case "emit_event":
                cx.emit(Done(key=payout.key, text="paid"))
            case _:
                return Decimal(19)
        return None

    await cx.step("pay", partial(call_api, cx.event_id, "pay"))
    if payout.action:
        try:
            await cx.step(payout.action, mistake)
        except Exception:
            note(cx.event_id, "caught a failure")
    await cx.step("confirm", partial(call_api, cx.event_id, "confirm"))
    cx.state += 950


if NAME == "caller":
    with tidings.Client() as client:
        call(client)
elif NAME == "latecomer":
    with tidings.Client() as client:
        cancel_rows(client)
elif NAME == "canceller":
    with tidings.Client() as client:
        cancel(client)
elif NAME == "waiter":
    with tidings.Client() as client:
        account = client.ask("accounts", Deposit(key="waiter", amount=100), timeout=300)
        note("waiter", f"balance {account.balance}")
elif NAME == "customer":
    with tidings.Client() as client:
        withdraw(client)
elif NAME == "exporter":
    tidings.run(exports)
elif NAME == "office":
    tidings.run(mails, chores, metered)
elif NAME == "merchant":
    tidings.run(checkouts, payouts)
elif NAME == "banker":
    tidings.run(bank("east", "west"), bank("west", "east"))
elif NAME == "hog":
    tidings.run(hog)
elif NAME == "asker":
    tidings.run(trips)
elif NAME == "asked":
    tidings.run(hotels, shelves)
else:
    tidings.run(jobs, accounts, ledger, mirror, audit, newcomer, cache, limited)
