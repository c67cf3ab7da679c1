"""The rules that every library computes locally, checked against the shared vectors."""

import json
from pathlib import Path

from tidings import (
    _protocol,
    _step_spec,
    _step_values,
    _steps,
    cx,
    join_key,
    maps,
    split_key,
    state,
)
from tidings._postgres import outbox

VECTORS = json.loads((Path(__file__).parents[2] / "vectors.json").read_text())


def test_hashes_and_keys_match_the_shared_vectors() -> None:
    for case in VECTORS["input_hashes"]:
        assert _step_values.input_hash(json.loads(case["json"])) == case["hash"], case
    for case in VECTORS["step_keys"]:
        assert _step_values.step_key(case["prefix"], case["name"]) == case["key"]
    for case in VECTORS["run_tokens"]:
        assert _protocol.token_of(case["id"]) == case["token"]
    for case in VECTORS["composite_keys"]:
        assert join_key(*case["fields"]) == case["key"]
        assert split_key(case["key"]) == case["fields"]


def test_limits_match_the_shared_vectors() -> None:
    assert VECTORS["limits"] == {
        "EVENT_BYTES_MAX": _protocol.EVENTS_BYTES_MAX,
        "HEADERS_BYTES_MAX": outbox._HEADERS_BYTES_MAX,
        "KEY_BYTES_MAX": outbox._KEY_BYTES_MAX,
        "NAME_BYTES_MAX": outbox._TOPIC_BYTES_MAX,
        "REPLY_BYTES_MAX": _protocol.REPLY_BYTES_MAX,
        "STATE_BYTES_MAX": state._STATE_BYTES_MAX,
        "MAP_NAME_BYTES_MAX": maps._MAP_NAME_BYTES_MAX,
        "ENTRY_NAME_BYTES_MAX": maps._NAME_BYTES_MAX,
        "TIMER_NAME_BYTES_MAX": cx._TIMER_NAME_BYTES_MAX,
        "TICKET_GROUPS_MAX": cx._TICKET_SERVICES_MAX,
        "STEP_NAME_BYTES_MAX": _step_spec._NAME_BYTES_MAX,
        "STEP_RESULT_BYTES_MAX": _step_values._RESULT_BYTES_MAX,
        "EVENT_STEPS_MAX": _steps._STEPS_MAX,
    }
