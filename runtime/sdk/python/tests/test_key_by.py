"""A handler with `key_by` counts each event once, under the key that it has chosen."""

from datetime import datetime
from typing import Any

import pytest
from support import ONCE, Add, Done, Job, Rehearsal

import tidings
from tidings import Cx, PlanError, Service
from tidings.testing import StartNode


async def test_events_with_and_without_keys_count_once_under_their_new_key(
    tidings_node: StartNode,
) -> None:
    service, hooked = Service("tally", state=int), set[str]()

    @service.around
    async def hook(cx: Cx, call_next: tidings.Next) -> None:
        hooked.add(cx.key)
        await call_next()

    @service.on(key_by=lambda job: job.action or None)
    async def count_job(job: Job, cx: Cx[int]) -> None:
        cx.state += 1

    @service.on(key_by=lambda done: (done.text, 7))
    def count_keyless(done: Done, cx: Cx[int]) -> None:
        cx.state += 10

    node = await tidings_node(service, repeat_every_event=True)
    await node.publish_all(Job(key=key, action=action) for key in "ab" for action in ("x", "y", ""))
    await node.publish_all([Done(text="a/b")] * 3)
    await node.wait_until_settled()
    expected = {"a%2Fb/7": 30, "x": 2, "y": 2}
    assert {key: state async for key, state in node.states(service)} == expected
    assert hooked == expected.keys()


async def test_a_copy_has_the_time_the_headers_and_the_stored_time_of_its_original(
    tidings_node: StartNode,
) -> None:
    tally, plain = Service("tally", state=int), Service("plain")
    seen: list[tuple[datetime, datetime, str | None]] = []

    async def note(job: Job, cx: Cx) -> None:
        seen.append((cx.time, await cx.stored_at(), cx.header("tenant")))

    plain.on(note)
    tally.on(key_by=lambda job: "all")(note)
    node = await tidings_node(plain)
    await node.publish(Job(), headers={"tenant": "acme"})
    await node.advance(hours=1)
    await node.start_services(tally)
    await node.wait_until_settled()
    original, copy = seen
    assert copy == original and copy[2] == "acme"


async def test_a_failure_in_either_half_follows_the_handlers_options(
    tidings_node: StartNode,
) -> None:
    service = Service("tally", state=int)
    keys: dict[str, Any] = {"empty": "", "part": ("a", None), "long": "x" * 1025, "handler": "b"}

    @service.on(key_by=lambda job: keys[job.action], retry=ONCE, on_max_attempts="dead_letter")
    async def count(job: Job) -> None:
        raise ValueError("the handler fails")

    @service.on_dead_letter
    async def react(job: Job, error: tidings.FinalError, cx: Cx) -> None:
        cx.emit(Done(text=job.action))

    node = await tidings_node(service)
    await node.publish_all(Job(action=action) for action in [*keys, "missing"])
    await node.wait_until_settled()
    errors = {it.event.json()["action"]: it.error for it in await node.dead_letters(service)}
    assert "empty key" in errors["empty"]
    assert "a part is None" in errors["part"]
    assert "1024" in errors["long"].replace(",", "")
    assert "the handler fails" in errors["handler"]
    assert "KeyError" in errors["missing"]
    assert sorted(done.text for done in await node.published(Done)) == sorted(errors)


async def test_the_original_needs_neither_a_readable_state_nor_a_confirmed_key() -> None:
    service = Service("tally", state=int)

    @service.on(key_by=lambda job: 7)
    async def count(job: Job) -> None:
        pass

    run = Rehearsal(service, {"version": 9, "value": "newer"})
    run.fields = {"key": "subject", "unchecked_key": "address"}
    assert await run.handle(Job()) == {"token": "t", "outcome": "ack", "copy_to_key": "7"}


def test_a_plan_rejects_key_by_where_it_cannot_work() -> None:
    async def on_job(job: Job) -> None: ...
    async def on_request(add: Add) -> None: ...
    async def on_batch(batch: tidings.Batch[Job]) -> None: ...
    async def on_answers(answers: tidings.Answers[Add]) -> None: ...
    async def on_anything(anything: Any) -> None: ...

    service = Service("tally", state=int)
    keyed: Any = {"key_by": str}
    wrong: list[tuple[Any, Any, str]] = [
        (Service("stateless").on(**keyed), on_job, "needs `state=`"),
        (service.on(**keyed), on_request, "takes a request"),
        (service.on(**keyed), on_batch, "takes a batch"),
        (service.on(**keyed), on_answers, "cannot use key_by"),
        (service.on_any("*", **keyed), on_anything, "cannot use key_by"),
        (service.timer(**keyed), on_anything, "cannot use key_by"),
        (service.cron("* * * * *", **keyed), on_anything, "cannot use key_by"),
        (service.on(**keyed | {"key_by": "action"}), on_job, "a plain function"),
        (service.on(**keyed | {"key_by": on_job}), on_job, "a plain function"),
        (service.on(topic="other", **keyed), on_job, "two handlers with key_by"),
    ]
    service.on(**keyed)(on_job)
    for register, function, reason in wrong:
        with pytest.raises(PlanError, match=reason):
            register(function)
    with pytest.raises(PlanError, match="a workflow has no option 'key_by'"):
        service.workflow(**keyed)
