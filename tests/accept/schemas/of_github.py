"""Prints a case for each schema of GitHub's webhooks: with `actions` for each action, with `events` for each event.

Many of GitHub's examples are older than their schemas. The package jsonschema says which of them are valid.
"""

import json
import os
import re
import sys
from pathlib import Path

from jsonschema import Draft7Validator

PACKAGES = Path(os.environ["NODE_PATH"]) / "@octokit"
BUNDLE = json.loads((PACKAGES / "webhooks-schemas/schema.json").read_bytes())
EVENTS = json.loads((PACKAGES / "webhooks-examples/api.github.com/index.json").read_bytes())
DEFINITIONS = BUNDLE["definitions"]


def schema_of(name):
    """A definition of the bundle, with the definitions that it needs. None of them is changed."""
    used, pending = {}, [name]
    while pending:
        for target in re.findall(r'"#/definitions/([^"]+)"', json.dumps(DEFINITIONS[pending.pop()])):
            if target not in used:
                used[target] = DEFINITIONS[target]
                pending.append(target)
    return {"$schema": BUNDLE["$schema"], **DEFINITIONS[name], "definitions": used}


def examples_of(name):
    for event in EVENTS:
        for example in event["examples"]:
            endings = ["_event", "$event", f"${example.get('action')}"]
            if name in [event["name"] + ending for ending in endings]:
                yield example


def case_of(name):
    schema, valid, wrong = schema_of(name), [], []
    for example in examples_of(name):
        if not Draft7Validator(schema).is_valid(example):
            wrong.append([example, "#/data/"])
            continue
        valid.append(example)
    for example in valid[:1]:
        if "sender" in example:
            wrong.append([example | {"sender": example["sender"] | {"id": "yes"}}, "#/data/sender/id"])
    return {"name": name, "schema": schema, "valid": valid, "wrong": wrong}


for name in DEFINITIONS:
    if re.search({"actions": r"\$", "events": "_event$"}[sys.argv[1]], name):
        print(json.dumps(case_of(name)))
