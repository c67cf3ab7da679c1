"""Jobs of three steps in Python, with their callers, for `compare.py`.

The arguments are a library, the port of its server, and the seconds of the load. The output is the
figures as JSON. Each program imports only its own library.
"""

import asyncio
import hashlib
import itertools
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

STEPS = ("reserve", "charge", "ship")
N_STEPS = len(STEPS)
N_AT_ONCE = 64
WARM_UP_SECONDS = 1

Fields = dict[str, str]
Figures = dict[str, float]
# Unlike an integer, this counts correctly in threads.
calls = itertools.count()


def make_job() -> Fields:
    note = random.randbytes(random.randrange(40, 240)).hex()
    return {"customer": f"c{random.randrange(1_000_000)}", "note": note}


def digest(step: str, previous: str, note: str) -> str:
    return hashlib.sha256(f"{step} {previous} {note}".encode()).hexdigest()


def results_of(job: Fields) -> list[str]:
    """The reply that a job must have."""
    results = [job["customer"]]
    for step in STEPS:
        results.append(digest(step, results[-1], job["note"]))
    return results[1:]


def work(step: str, previous: str, note: str) -> str:
    next(calls)
    return digest(step, previous, note)


async def work_async(step: str, previous: str, note: str) -> str:
    return work(step, previous, note)


async def measure(run_job: Callable[[Fields], Awaitable[list[str]]], seconds: float) -> Figures:
    async def call_until(end: float) -> None:
        while time.perf_counter() < end:
            job = make_job()
            replies.append((job, await run_job(job)))

    replies: list[tuple[Fields, list[str]]] = []
    for duration in (WARM_UP_SECONDS, seconds):
        n_before, began, cpu_before = len(replies), time.perf_counter(), time.process_time()
        await asyncio.gather(*(call_until(began + duration) for _ in range(N_AT_ONCE)))
    n_steps = N_STEPS * (len(replies) - n_before)
    figures = {
        "steps/s": n_steps / (time.perf_counter() - began),
        "CPU of that process, µs/step": (time.process_time() - cpu_before) * 1e6 / n_steps,
    }
    assert all(reply == results_of(job) for job, reply in replies), "a job has wrong results"
    assert next(calls) == N_STEPS * len(replies), "each step must be called once"
    return figures


async def with_tidings(port: int, seconds: float) -> Figures:
    import tidings

    server, service = f"http://127.0.0.1:{port}", tidings.Service("jobs", workers=N_AT_ONCE)

    class Job(tidings.Request[list[str]], topic="jobs", type="job.v1", key="customer"):
        customer: str
        note: str

    @service.on
    async def run(job: Job, cx: tidings.Cx) -> list[str]:
        reserved = await cx.step("reserve", lambda _: work_async("reserve", job.customer, job.note))
        charged = await cx.step("charge", lambda _: work_async("charge", reserved, job.note))
        shipped = await cx.step("ship", lambda _: work_async("ship", charged, job.note))
        return [reserved, charged, shipped]

    async with (
        tidings.Instance(service, server=server),
        tidings.AsyncClient(server=server) as client,
    ):
        return await measure(lambda job: client.ask(service, Job(**job)), seconds)


async def with_dbos(port: int, seconds: float, has_threads: bool) -> Figures:
    from dbos import DBOS

    config: Any = {
        "name": "jobs",
        "system_database_url": f"postgresql://postgres@127.0.0.1:{port}/postgres",
        "sys_db_pool_size": N_AT_ONCE,
        "log_level": "WARNING",
    }
    DBOS(config=config)
    step, step_async = DBOS.step()(work), DBOS.step()(work_async)

    @DBOS.workflow()
    def run(job: Fields) -> list[str]:
        reserved = step("reserve", job["customer"], job["note"])
        charged = step("charge", reserved, job["note"])
        return [reserved, charged, step("ship", charged, job["note"])]

    @DBOS.workflow()
    async def run_async(job: Fields) -> list[str]:
        reserved = await step_async("reserve", job["customer"], job["note"])
        charged = await step_async("charge", reserved, job["note"])
        return [reserved, charged, await step_async("ship", charged, job["note"])]

    def run_in_thread(job: Fields) -> Awaitable[list[str]]:
        return asyncio.wrap_future(threads.submit(run, job))

    DBOS.launch()
    try:
        with ThreadPoolExecutor(N_AT_ONCE) as threads:
            return await measure(run_in_thread if has_threads else run_async, seconds)
    finally:
        DBOS.destroy()


LIBRARIES: dict[str, Callable[[int, float], Any]] = {
    "tidings": with_tidings,
    "dbos-async": lambda port, seconds: with_dbos(port, seconds, has_threads=False),
    "dbos-threads": lambda port, seconds: with_dbos(port, seconds, has_threads=True),
}

if __name__ == "__main__":
    library, port, seconds = sys.argv[1:]
    print(json.dumps(asyncio.run(LIBRARIES[library](int(port), float(seconds)))))
