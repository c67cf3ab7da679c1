"""The workers and publishers of `jobs.py` in Python.

The arguments are a library, a role and a port. A publisher creates the file `warm` when its steady
rate begins. A worker writes the file `handled` when it has all jobs. Each program imports only its
own library.
"""

import asyncio
import contextlib
import inspect
import json
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

RATE = 100
BATCH_SIZE = 1_000
N_WARM_UP = int(os.getenv("N_WARM_UP", "0"))
N_JOBS = int(os.getenv("N_JOBS", "0"))

Fields = dict[str, Any]
handled: list[dict[str, int]] = []


def make_job(number: int) -> Fields:
    return {
        "number": number,
        "customer": f"c{random.randrange(100_000)}",
        "note": random.randbytes(random.randrange(40, 240)).hex(),
        "sent_ns": time.monotonic_ns(),
    }


def handle(number: int, sent_ns: int) -> None:
    latency_ns = time.monotonic_ns() - sent_ns
    handled.append({"number": number, "sent_ns": sent_ns, "latency_ns": latency_ns})
    if len(handled) == N_JOBS:
        Path("handled.new").write_text(json.dumps(handled))
        Path("handled.new").rename("handled")


def pauses() -> Iterator[float]:
    """The seconds before each job after the warm-up."""
    began = time.monotonic()
    for idx in range(N_JOBS - N_WARM_UP):
        if idx == RATE // 2:
            Path("warm").touch()
        yield max(0, began + idx / RATE - time.monotonic())


def publish_all(publish: Callable[[Fields], object]) -> None:
    for number in range(N_WARM_UP):
        publish(make_job(number))
        time.sleep(0.001)
    for number, pause in enumerate(pauses(), N_WARM_UP):
        time.sleep(pause)
        publish(make_job(number))


async def publish_all_async(publish: Callable[[Fields], Awaitable[object]]) -> None:
    for number in range(N_WARM_UP):
        await publish(make_job(number))
    for number, pause in enumerate(pauses(), N_WARM_UP):
        await asyncio.sleep(pause)
        await publish(make_job(number))


def with_tidings(role: str, port: int, is_blocking: bool = False) -> Awaitable[None] | None:
    import tidings

    server, service = f"http://127.0.0.1:{port}", tidings.Service("jobs")

    class Job(tidings.Event, topic="jobs", type="job.v1", key="customer"):
        number: int
        customer: str
        note: str
        sent_ns: int

    def handle_blocking(job: Job) -> None:
        handle(job.number, job.sent_ns)

    async def handle_async(job: Job) -> None:
        handle(job.number, job.sent_ns)

    async def publish() -> None:
        async with tidings.AsyncClient(server=server) as client:
            await publish_all_async(lambda fields: client.publish(Job(**fields)))

    async def stay_idle() -> None:
        async with contextlib.AsyncExitStack() as stack:
            for number in range(int(os.environ["N_INSTANCES"])):
                idle = tidings.Service(f"idle-{number}")
                idle.on(handle_async)
                await stack.enter_async_context(tidings.Instance(idle, server=server))
            Path("warm").touch()
            await asyncio.Event().wait()

    service.on(handle_blocking if is_blocking else handle_async)
    if role == "idle":
        return stay_idle()
    if role == "worker":
        tidings.run(service, server=server)
    elif role == "backlog":
        with tidings.Client(server=server) as client:
            for first in range(0, N_JOBS, BATCH_SIZE):
                numbers = range(first, min(first + BATCH_SIZE, N_JOBS))
                client.publish_all(Job(**make_job(number)) for number in numbers)
    elif is_blocking:
        client = tidings.Client(server=server)
        publish_all(lambda fields: client.publish(Job(**fields)))
    else:
        return publish()
    return None


def with_celery(role: str, port: int) -> None:
    from celery import Celery

    app = Celery(broker=f"redis://127.0.0.1:{port}")

    @app.task(name="job", acks_late=True, ignore_result=True)
    def job(fields: Fields) -> None:
        handle(fields["number"], fields["sent_ns"])

    if role == "worker":
        app.worker_main(["worker", "--concurrency=1", "--loglevel=warning"])
    else:
        publish_all(job.delay)


async def with_nats(role: str, port: int) -> None:
    import nats

    client = await nats.connect(f"nats://127.0.0.1:{port}")
    stream = client.jetstream(timeout=30)

    async def on_message(message: Any) -> None:
        fields = json.loads(message.data)
        handle(fields["number"], fields["sent_ns"])
        await message.ack()

    if role == "set-up":
        await stream.add_stream(name="jobs", subjects=["jobs.>"])
    elif role == "worker":
        await stream.subscribe("jobs.>", queue="jobs", cb=on_message, manual_ack=True)
        await asyncio.Event().wait()
    else:
        await publish_all_async(
            lambda fields: stream.publish(f"jobs.{fields['customer']}", json.dumps(fields).encode())
        )
    await client.close()


LIBRARIES: dict[str, Callable[[str, int], Any]] = {
    "tidings": with_tidings,
    "tidings-blocking": lambda role, port: with_tidings(role, port, is_blocking=True),
    "celery": with_celery,
    "nats": with_nats,
}

if __name__ == "__main__":
    library, role, port = sys.argv[1:]
    if inspect.iscoroutine(rest := LIBRARIES[library](role, int(port))):
        asyncio.run(rest)
