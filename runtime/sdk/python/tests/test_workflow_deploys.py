"""Two versions of a workflow charge each order once, on a real node."""

import asyncio
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
from fake_key import Start
from support import Job, operate, python, until_ready
from test_workflow_races import serving

import tidings
from tidings import Service, Workflow
from tidings.testing import StartNode, TestNode

# It runs one version in a process that dies inside its charge.
DYING = """
import os, sys, tidings
from test_workflow_deploys import shop

class Dying(list):
    def append(self, call):
        print(*call, flush=True)
        os._exit(9)

tidings.run(shop(sys.argv[1], Dying()))
"""


def shop(version: str, calls: list[tuple[str, str]]) -> Service:
    service = Service("shop")

    @service.workflow(receives=[Job])
    async def order(start: Start, wf: Workflow) -> None:
        is_new = version == "renamed" or (version == "patched" and await wf.patched("new bank"))
        name = "charge card" if is_new else "charge"
        await wf.step(name, lambda key: calls.append((name, key)))
        await wf.receive("packed", Job)
        await wf.step("ship", lambda key: calls.append(("ship", key)))

    return service


async def statuses(node: TestNode, keys: list[str]) -> Counter[str]:
    return Counter([await node.workflow_run("shop", Start, key, key).status() for key in keys])


async def test_old_and_patched_code_serve_together(tidings_node: StartNode) -> None:
    calls: list[tuple[str, str]] = []
    node, keys = await tidings_node(), [str(n) for n in range(40)]
    async with serving(node, shop("patched", calls)):
        for key in keys[:10]:
            await node.start_workflow("shop", Start(key=key), id=key)
        await node.wait_until_settled()
        async with serving(node, shop("old", calls)):
            for key in keys[10:]:
                await node.start_workflow("shop", Start(key=key), id=key)
            await node.publish_all([Job(key=key) for key in keys])
            await node.advance(60)
        await node.advance(120)
    names = Counter(name for name, _ in calls)
    assert names["charge"] and names["charge"] + names["charge card"] == names["ship"] == 40
    assert await statuses(node, keys) == {"completed": 40}


async def test_a_renamed_step_pauses_until_fitting_code_returns(tidings_node: StartNode) -> None:
    calls: list[tuple[str, str]] = []
    node = await tidings_node()
    async with serving(node, shop("old", calls)):
        run = await node.start_workflow("shop", Start(), id="a")
        await node.wait_until_settled()
    async with serving(node, shop("renamed", calls)):
        await run.signal(Job())
        await node.advance(1)
        with pytest.raises(tidings.RunTimeout, match=r"paused.*'charge card'.*step 'charge'"):
            await run.result(timeout=0)
    async with serving(node, shop("old", calls)):
        await node.advance(120)
    assert ([name for name, _ in calls], await run.status()) == (["charge", "ship"], "completed")


@pytest.mark.parametrize(("killed", "branch"), [("old", "charge"), ("patched", "charge card")])
async def test_a_kill_inside_a_branch_keeps_that_branch(
    killed: str, branch: str, tidings_node: StartNode
) -> None:
    calls: list[tuple[str, str]] = []
    node = await tidings_node()
    program = f"import sys; sys.path.insert(0, {str(Path(__file__).parent)!r})\n{DYING}"
    async with python("-c", program, killed) as process:
        await until_ready(node)
        run = await node.start_workflow("shop", Start(), id="a")
        name, key = (await process.communicate())[0].decode().strip().rsplit(" ", 1)
    await run.signal(Job())
    for version in ["patched"] if killed == "old" else ["old", "patched"]:
        async with serving(node, shop(version, calls)):
            await node.advance(30)
    assert name == branch and calls[0] == (name, key) and len(calls) == 2
    assert await run.status() == "completed"


@pytest.mark.parametrize("has_begun", [False, True])
async def test_only_a_release_from_inside_the_function_keeps_the_old_branch(
    has_begun: bool, tidings_node: StartNode
) -> None:
    calls: list[tuple[str, str]] = []
    old, node, is_stuck = Service("shop"), await tidings_node(), asyncio.Event()

    async def hang() -> None:
        is_stuck.set()
        await asyncio.sleep(60)

    @old.around
    async def hook(cx: tidings.Cx, call_next: tidings.Next) -> None:
        await (call_next() if has_begun else hang())

    @old.workflow(receives=[Job])
    async def order(start: Start, wf: Workflow) -> None:
        await hang()

    async with tidings.Instance(old, drain_timeout=0) as instance:
        await instance.wait_until_ready()
        await node.start_workflow("shop", Start(), id="a")
        await asyncio.wait_for(is_stuck.wait(), 60)
    async with serving(node, shop("patched", calls)):
        await node.advance(30)
    assert [name for name, _ in calls] == ["charge" if has_begun else "charge card"]


@pytest.mark.parametrize(
    ("first", "repeated"), [("ship", ["ship"]), ("pack", ["ship"]), ("wrap", ["wrap", "ship"])]
)
async def test_a_restarted_run_keeps_its_earlier_steps(
    first: str, repeated: list[str], tidings_node: StartNode
) -> None:
    calls: list[tuple[str, str]] = []
    service, node = Service("shop"), await tidings_node()

    @service.workflow
    async def order(start: Start, wf: Workflow) -> None:
        async def pack(key: str) -> None:
            for name in ("pick", "wrap"):
                await wf.step(name, partial(note, name))

        await wf.step("charge", partial(note, "charge"))
        await wf.step("pack", pack)
        await wf.step("ship", partial(note, "ship"), timeout=0.05, attempts=1)

    async def note(name: str, key: str) -> None:
        calls.append((name, key))
        if name == "ship" and len(calls) == 4:
            await asyncio.sleep(60)

    async with serving(node, service):
        run = await node.start_workflow("shop", Start(), id="a")
        await node.wait_until_settled()
        await run.cancel()
        await node.wait_until_settled()
        restart = {"key": "a", "id": "a", "from": first, "force": True}
        restarted = await operate(node, "POST", "/v1/services/shop/run/restart", restart)
        await node.advance(1)
    assert [name for name, _ in calls] == ["charge", "pick", "wrap", "ship", *repeated]
    assert await node.workflow_run("shop", Start, "a", restarted["new_id"]).status() == "completed"
    # A call with an unknown outcome keeps its idempotency key.
    assert calls[3] == calls[-1]
