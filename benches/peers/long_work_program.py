"""The services of `long_work.py` in Python. They note their times in the file `marks`."""

import asyncio
import time

import tidings


def mark(what: str, key: str, ms: float | None = None) -> None:
    with open("marks", "a") as marks:
        marks.write(f"{what} {key} {ms or time.time() * 1e3}\n")


def task(topic: str, kind: str) -> type:
    class Task(tidings.Event, topic=topic, type=f"{kind}.v1", key="key"):
        key: str
        delay_ms: int

    return Task


exports = tidings.Service("exports")
mails = tidings.Service("mails")
reminders = tidings.Service("reminders", state=int)
Export, Next = task("exports", "export"), task("exports", "next")
Urgent, Remind = task("mails", "urgent"), task("reminders", "remind")

for service in (exports, mails, reminders):
    Slow = task(service.name, "slow")

    @service.on
    async def slow(event: Slow) -> None:
        mark("slow", event.key)
        await asyncio.sleep(0.1)


@exports.on(cancellable=True)
async def export(event: Export) -> None:
    mark("export", event.key)
    try:
        await asyncio.sleep(20)
    finally:
        mark("ended", event.key)


@exports.on
async def go_on(event: Next) -> None:
    mark("next", event.key)


@mails.on(priority="high")
async def urgent(event: Urgent) -> None:
    mark("urgent", event.key)


@reminders.on
async def remind(event: Remind, cx: tidings.Cx[int]) -> None:
    cx.set_timer("reminder", event.delay_ms / 1e3)


@reminders.timer()
async def fire(timer: tidings.Timer, cx: tidings.Cx[int]) -> None:
    mark("timer", cx.key)
    mark("due", cx.key, timer.due_ms)


tidings.run(exports, mails, reminders)
