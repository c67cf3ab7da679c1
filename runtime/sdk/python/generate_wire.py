"""Generates `src/tidings/_wire.py` from the node's OpenAPI description. A test keeps it current.

General-purpose generators parse every payload into dicts. These structs leave payloads raw, omit
defaults, and skip garbage collection.
"""

import json
from pathlib import Path
from typing import Any

OPENAPI = Path(__file__).resolve().parents[2] / "operate/gateway/openapi.json"
TARGET = Path(__file__).resolve().parent / "src/tidings/_wire.py"

_HEADER = '''"""The HTTP API's JSON bodies. Do not edit: `generate_wire.py` generates this file."""

from __future__ import annotations

from typing import Literal, TypeAlias

from msgspec import Raw, Struct, field

ABSENT = Raw()
'''
_SCALARS = {"string": "str", "integer": "int", "number": "float", "boolean": "bool"}
_KEYWORDS = {"from": "start", "except": "spared"}
# Other open enums stay `str`, so that a newer node can add values.
_ENUMS = "CancellationOutcome FrameOp OperationKindInput OutcomeKind RunStatus StepState TurnEnding"

_RAW_OR_NONE = "Raw | None = None"
_BYTES = "bytes | None = None"
_ZERO = "int = 0"
_TEXT = 'str = ""'


class Struct:
    """A class for one or more schemas.

    `fields` gives the argument order, where `*` stands for all other fields, except those with a
    `-`. A keyword argument replaces a field's type and default. Naming a field that the schemas
    lack is an error.
    """

    bases = "Struct, omit_defaults=True, gc=False"

    def __init__(self, name: str, schemas: str, fields: str = "*", /, **overrides: str) -> None:
        self.name = name
        self.schemas = schemas.split()
        self.fields = fields.split()
        self.overrides = overrides


class Base(Struct):
    """The fields that any response may have."""

    bases = "Struct, kw_only=True, gc=False"


class Response(Struct):
    """A whole response body."""

    bases = "Response"


class Stored(Struct):
    """A value that the inbox stores for all languages, so its defaults are written too."""

    bases = "Struct, gc=False"


STRUCTS = [
    Base("Response", "Registration", "warnings"),
    Struct("WrongField", "FieldError"),
    Struct("Problem", "Problem", "code detail retry help retry_after_ms line errors", help=_TEXT),
    # Sockets
    Struct("ClientHead", "ClientFrameHead", "op * -cancel"),
    Struct("NodeHead", "NodeFrameHead", id=_ZERO, status=_ZERO),
    Struct("CancelNotice", "CancelNotice"),
    Struct("NodesNotice", "NodesNotice"),
    # Publishing
    Struct("NewEvent", "EmittedEvent", "topic type key id data *", data_base64=_BYTES),
    Struct("EventResult", "EventResult", "offset duplicate", offset="int"),
    Response("Position", "Published", "offset duplicate", offset="int"),
    Response("Positions", "Published", "first_offset events", first_offset="int"),
    Response("Schedule", "Published", "deliver_at duplicate", deliver_at="str"),
    Response("Answer", "Published", "offset outcome reply error", offset="int", outcome="str"),
    Response("RunResult", "RunResult"),
    Struct("TopicOffset", "EventPlace", "topic offset"),
    Struct("Cancellation", "CancellationRequest", "topic * -parent"),
    Response(
        "CancellationResult",
        "Cancelled Cancel",
        refused=_ZERO,
        in_other_cells=_ZERO,
        may_continue=_ZERO,
    ),
    # State
    Response("KeyState", "KeyState", "key version state", key=_TEXT),
    Response("KeyPage", "KeyStatePage", "keys cursor"),
    Struct("StoredState", "LeasedState StateValue", "version value revision maps"),
    Struct("Entry", "Entry", "name version value"),
    Struct("EntryQuery", "EntriesRequest", key="str | None = None", map="str | None = None"),
    Response("EntryPage", "EntryPage", "entries more count *"),
    Struct("OldReader", "OldReaderRequest", "version supported"),
    # History
    Struct("StoredChange", "Change"),
    Response("ChangePage", "ChangePage", "changes more"),
    Response("PastState", "PastState"),
    Struct("UpdateItem", "Update"),
    Response("UpdatePage", "UpdatePage"),
    # Leases
    Struct("Identity", "ClientRequest"),
    Struct("Crash", "CrashRequest"),
    Struct("LeaseRequest", "LeaseRequest", plan="Raw"),
    Struct("GivenUp", "GivenUp"),
    Struct("AnswerItem", "Answer", service=_TEXT, type=_TEXT),
    Response("AnswersPage", "AnswerPage"),
    Struct(
        "Delivery",
        "LeasedEvent",
        "* -caller -original_service -partition",
        key=_TEXT,
        asked_ms=_ZERO,
    ),
    Response("Grant", "Lease", expires_in_ms=_ZERO),
    Response("StoredTime", "StoredTime"),
    # Reports
    Struct("AskedRequest", "AskedEvent", "service topic type key data headers"),
    Struct(
        "NewAsk",
        "AskRequest",
        "timeout_ms n_emitted_before requests type context",
        n_emitted_before="int",
        requests="list[Raw]",
        context=_RAW_OR_NONE,
    ),
    Stored("ReplyLater", "ReplyLaterRequest", services="list[str] = []"),
    Struct("TicketReply", "TicketReplyRequest SignalReplyRequest", "ticket reply"),
    Struct(
        "MapWrites",
        "MapChangeRequest",
        "version clear set remove",
        version="int",
        set="dict[str, Raw] = {}",
        remove="list[str] = []",
    ),
    Struct("NewChanges", "AppendRequest", "changes version keep"),
    Struct(
        "Outcome",
        "Outcome",
        "token outcome error * -dead_letters -reply_failure",
        emit="list[Raw] | None = None",
        reply=_RAW_OR_NONE,
        state=_RAW_OR_NONE,
    ),
    Struct("Progress", "Progress", "done total message", done="float"),
    Struct("Running", "RunningEvent", "token for_ms progress step step_started_ms"),
    Struct("Report", "Report", outcomes="list[Outcome] = []", running="list[Running] = []"),
    Struct("RefusedAck", "RefusedAck"),
    Response("Receipt", "ReportResult", "refused cancelled fenced"),
    # Steps
    Struct(
        "Step",
        "StepInput Step",
        "name started_ms duration_ms input_hash * -omitted_bytes",
        state='StepState = "succeeded"',
        calls="int = 1",
        failures=_ZERO,
        attempt=_ZERO,
    ),
    Struct("OpenStepsRequest", "OpenStepsRequest"),
    Response("OpenSteps", "OpenSteps", "key_prefix now_ms steps *"),
    Struct("RecordStepRequest", "RecordStepRequest", "token step"),
    Response("RecordedStep", "RecordedStep"),
    # Workflows
    Struct(
        "ActivationInfo",
        "Activation",
        "run workflow key_prefix records signals input *",
        now_ms=_ZERO,
    ),
    Struct("OpenWait", "OpenWait", "name kind *"),
    Struct("Record", "JournalRecord", "name kind state value *"),
    Struct("RecordedAnswer", "RecordedAnswer"),
    Struct("Signal", "Signal", "place type sent_ms data ticket leftover"),
    Struct("ActivationPageRequest", "ActivationPageRequest", "token page"),
    Response("ActivationPage", "ActivationPage"),
    Struct("NewRecord", "RecordInput", "name kind value *", n_emitted=_ZERO, n_asks=_ZERO),
    Struct(
        "NewWait",
        "WaitInput",
        "name kind *",
        keys="list[str] = []",
        requests="list[Raw] = []",
        types="list[str] = []",
    ),
    Struct(
        "Turn",
        "Turn",
        "ending wait *",
        records="list[NewRecord] = []",
        other_waits="list[NewWait] = []",
        replies="list[TicketReply] = []",
        steps="list[Step] = []",
    ),
    # The test kit
    Struct("StoredEvent", "Event", "* -partition", key=_TEXT),
    Response("EventPage", "EventPage", "events next"),
    Struct("StoredDeadLetter", "DeadLetter", "topic reason message attempts event trace"),
    Response("DeadLetterPage", "DeadLetterList", "dead_letters next"),
    Struct("StatusProblem", "OperationalProblem", "title error"),
    Response("Status", "Status", "problems"),
    Struct("RunWait", "RunWait", "kind name"),
    Struct("RunInfo", "Run", "wait error"),
    Response("RunDetail", "RunDetail", "run"),
]


class _Generator:
    def __init__(self) -> None:
        self._schemas = json.loads(OPENAPI.read_bytes())["components"]["schemas"]
        self._names = {schema: it.name for it in STRUCTS for schema in it.schemas}
        self._names |= {name: name for name in _ENUMS.split()}

    def enum(self, name: str) -> str:
        schema = self._schemas[name]
        values = "".join(f'    "{it}",\n' for it in schema.get("enum") or schema["examples"])
        return f"\n{name}: TypeAlias = Literal[\n{values}]\n"

    def struct(self, struct: Struct) -> str:
        schemas = [self._schemas[name] for name in struct.schemas]
        properties = {name: it for schema in schemas for name, it in schema["properties"].items()}
        names = [name for name in struct.fields if name[0] not in "*-"]
        omitted = {name[1:] for name in struct.fields if name[0] == "-"}
        if unknown := {*names, *omitted, *struct.overrides} - properties.keys():
            raise ValueError(f"the schemas of {struct.name} have no field {min(unknown)!r}")
        if "*" in struct.fields:
            names += sorted(properties.keys() - names - omitted)
        lines = []
        for name in names:
            is_required = all(name in schema.get("required", ()) for schema in schemas)
            declared = struct.overrides.get(name) or self._field(properties[name], is_required)
            if name in _KEYWORDS:
                annotation, default = declared.split(" = ")
                declared = f'{annotation} = field(name="{name}", default={default})'
            lines.append(f"    {_KEYWORDS.get(name, name)}: {declared}\n")
        lines.sort(key=lambda line: " = " in line)
        return f"\n\nclass {struct.name}({struct.bases}):\n{''.join(lines)}"

    def _field(self, schema: Any, is_required: bool) -> str:
        annotation = self._type(schema)
        is_nullable = "oneOf" in schema or isinstance(schema.get("type"), list)
        if annotation == "Raw":
            return "Raw = ABSENT"
        if is_required and not is_nullable:
            return annotation
        if annotation == "bool":
            return "bool = False"
        if schema.get("type") == "array":
            return f"tuple[{self._type(schema['items'])}, ...] = ()"
        return f"{annotation} | None = None"

    def _type(self, schema: Any) -> str:
        match schema:
            case {"$ref": reference}:
                name = reference.rpartition("/")[2]
                return self._names.get(name) or self._type(self._schemas[name])
            case {"oneOf": [only, {"type": "null"}]}:
                return self._type(only)
            case {"type": [kind, "null"]}:
                return self._type(schema | {"type": kind})
            case {"items": items, "minItems": 2, "maxItems": 2}:
                return f"tuple[{self._type(items)}, {self._type(items)}]"
            case {"items": items}:
                return f"list[{self._type(items)}]"
            case {"properties": _} | {"oneOf": _}:
                raise ValueError(f"add this schema to STRUCTS: {schema}")
            case {"type": "object", "additionalProperties": values}:
                return f"dict[str, {self._type(values)}]"
            case {"type": kind}:
                return _SCALARS[kind]
            case _:
                return "Raw"


def generate() -> str:
    """The content of `TARGET`."""
    generator = _Generator()
    return "".join([_HEADER, *map(generator.enum, _ENUMS.split()), *map(generator.struct, STRUCTS)])


if __name__ == "__main__":
    TARGET.write_text(generate())
