"""A workflow that interprets a script, so that the shared cases can try every rule."""

import asyncio
import json
import os
from functools import partial
from pathlib import Path

import tidings
from tidings import Cx, Event, Request, Service, Workflow

VERSION = os.environ["TIDINGS_PROGRAM_VERSION"]


class Script(Request[list[str]], topic="scripts", type="script.run.v1", key="key"):
    key: str
    ops: list[str]
    undo: list[str]


class Signal(Event, topic="scripts", type="script.signal.v1", key="key"):
    key: str
    text: str


class Question(Request[str], topic="scripts", type="script.question.v1", key="key"):
    key: str
    text: str


class Add(Event, topic="scripts", type="script.add.v1", key="key"):
    key: str


class Forget(Event, topic="scripts", type="script.forget.v1", key="key"):
    key: str


class Done(Event, topic="results", type="done.v1", key="key"):
    key: str
    text: str


scripts = Service("scripts", state=int)


@scripts.on
async def add(event: Add, cx: Cx[int]) -> None:
    cx.state += 100


@scripts.on
async def forget(event: Forget, cx: Cx[int]) -> None:
    cx.delete_state()


@scripts.workflow(receives=[Signal, Question])
async def run(script: Script, wf: Workflow[int]) -> list[str]:
    deploy = Path(f"deploy-{wf.key}")
    ops = json.loads(deploy.read_text()) if deploy.exists() else script.ops
    try:
        return await interpret(wf, ops, script.undo)
    except tidings.StepFailed:
        await interpret(wf, script.undo, script.undo)
        raise


async def interpret(wf: Workflow[int], ops: list[str], undo: list[str]) -> list[str]:
    outputs = []
    for index, op in enumerate(ops):
        if op == "continue":
            await wf.continue_as_new(Script(key=wf.key, ops=ops[index + 1 :], undo=undo))
        outputs.append(await perform(wf, *op.split(" ")))
    return outputs


async def perform(wf: Workflow[int], verb: str, name: str, *rest: str) -> str:
    match verb:
        case "step" | "added":
            return await wf.step(name, partial(call, wf.key, name, name), added=verb == "added")
        case "big":
            text = (name * int(rest[0]))[: int(rest[0])]
            result = await wf.step(name, partial(call, wf.key, name, text))
            return str(len(result)) if result == text else "corrupted"
        case "sleep":
            await wf.sleep(name, int(rest[0]) / 1000)
        case "receive":
            return await receive(wf, name, int(rest[0]), " ".join(rest[1:]))
        case "add":
            return str(await wf.once(name, increment))
        case "emit":
            await wf.emit(name, Done(key=wf.key, text=name))
        case "ask":
            ops = [op.strip() for op in " ".join(rest[1:]).split(";") if op]
            child = Script(key=rest[0], ops=ops, undo=["step undo"])
            return ",".join(await wf.ask(name, scripts, child))
        case "now":
            return noted(wf.key, round((await wf.now(name)).timestamp() * 1000))
        case "uuid":
            return noted(wf.key, await wf.uuid(name))
        case "patched":
            return json.dumps(await wf.patched(name))
        case "both":
            await asyncio.gather(wf.sleep(name, 3600), wf.sleep(rest[0], 3600))
        case "fatal":
            raise tidings.Fatal(" ".join([name, *rest]))
        case _:
            raise ValueError(f"unknown operation {verb}")
    return name


async def call(key: str, name: str, result: str, idempotency_key: str) -> str:
    note(key, f"{name} #{idempotency_key}")
    while os.path.exists(f"hold-{key}-{name}"):
        await asyncio.sleep(0.005)
    if os.path.exists(f"down-{key}-{name}"):
        raise ConnectionError(f"{name} is down")
    if os.path.exists(f"refuse-{key}-{name}"):
        raise tidings.Fatal(f"{name} is refused")
    return result


async def receive(wf: Workflow[int], name: str, ms: int, text: str) -> str:
    where = (lambda it: it.text == text) if text else None
    signal = await wf.receive(name, (Signal, Question), timeout=ms / 1000 or None, where=where)
    if isinstance(signal, Question):
        await wf.reply(signal, f"re: {signal.text}")
    return signal.text if signal else "timeout"


def increment(cx: Cx[int]) -> int:
    cx.state += 1
    return cx.state


def noted(key: str, value: object) -> str:
    note(key, str(value))
    return str(value)


def note(key: str, text: str) -> None:
    with open("handled", "a") as file:
        file.write(json.dumps({"process": VERSION, "id": key, "step": text}) + "\n")


if __name__ == "__main__":
    tidings.run(scripts)
