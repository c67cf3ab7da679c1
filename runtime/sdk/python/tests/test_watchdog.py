"""A process whose handler blocks the event loop, as a fake node sees it."""

import signal

from fake_leases import fake_leases, problem
from support import Job, python, until

BLOCKED = """
import asyncio, signal, sys, tidings
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
tidings._attempts.HEARTBEAT = tidings._watchdog.HEARTBEAT = 0.05
tidings._watchdog._STUCK_BEATS_MAX, tidings._run.CLEAN_UP = 2, 0
service = tidings.Service("worker", timeout=float(sys.argv[2]))

@service.on_any("jobs")
async def work(job: tidings.AnyEvent, cx: tidings.Cx):
    cx.progress(0, message="blocked")
    signal.sigwait([signal.SIGUSR1])
    await asyncio.Event().wait()

tidings.run(service, server=sys.argv[1])
"""


async def test_only_a_blocked_loop_needs_a_second_socket_and_it_can_rejoin() -> None:
    async with fake_leases() as leases, python("-c", BLOCKED, leases.node.url, "600") as process:
        leases.grant(Job(key="a"), Job(key="b"))
        assert await leases.kinds(1) == [("L1", 1, "release")]
        await until(lambda: "blocked" in str(leases.reports))

        leases.faults["report"] = problem(503, "same")
        await until(lambda: leases.requests[-1]["max_events"] == 0)
        first, *_, join = leases.requests
        assert (join["plan"], join["client"]) == (first["plan"], first["client"])
        assert "sequence" not in join
        leases.faults.clear()

        process.send_signal(signal.SIGUSR1)
        await until(lambda: sum(not it.closed for it in leases.node.sockets) == 1)
        leases.reports.clear()
        await until(lambda: "L1.0" in str(leases.reports))


async def test_a_loop_that_hangs_beyond_the_timeout_ends_the_process() -> None:
    async with fake_leases() as leases, python("-c", BLOCKED, leases.node.url, "0.1") as process:
        leases.grant(Job())
        assert await leases.kinds(1) == [("L1", 0, "overdue")]
        await until(lambda: process.returncode == 1)
