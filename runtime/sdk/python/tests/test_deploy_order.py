"""A handler that is deployed after its publisher gets the events that its service passed over."""

import asyncio
import os
import shlex

from support import Job, operate

import tidings
from tidings import Service
from tidings.settings import TEST_TOKEN
from tidings.testing import StartNode


class Resize(tidings.Event, topic="jobs", type="resize.v1", key="key"):
    key: str


def worker(resized: list[str] | None = None) -> Service[None]:
    service = Service("worker")

    @service.on
    async def run(job: Job) -> None:
        pass

    if resized is not None:

        @service.on
        async def resize(job: Resize) -> None:
            resized.append(job.key)

    return service


async def test_a_late_handler_gets_the_last_hour_and_the_status_has_the_command_for_the_rest(
    tidings_node: StartNode,
) -> None:
    node = await tidings_node(worker())
    await node.publish(Resize(key="old"))
    await node.advance(hours=2)
    await node.publish(Resize(key="recent"))
    await node.advance(minutes=1)
    await node.stop_services()

    resized: list[str] = []
    await node.start_services(worker(resized))
    await node.advance()
    assert resized == ["recent"]

    problems = (await operate(node, "GET", "/v1/status"))["problems"]
    [command] = [problem["command"] for problem in problems if problem["kind"] == "events_missed"]
    pasted = await asyncio.create_subprocess_exec(
        os.environ.get("TIDINGS_BIN", "tidings"),
        *shlex.split(command)[1:],
        f"--server={node.url}",
        env={"TIDINGS_CREDENTIAL": TEST_TOKEN, "PATH": os.environ["PATH"]},
    )
    assert await pasted.wait() == 0
    await node.advance()
    assert resized == ["recent", "old"]
