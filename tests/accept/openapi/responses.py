"""Calls every operation at a node with the service `carts`, and checks requests and responses against the document."""

import json
import sys
import time
from http.client import HTTPConnection
from urllib.parse import urlencode, urlsplit

from jsonschema import Draft202012Validator


def send(method, path, body=None, headers=None):
    connection = HTTPConnection(urlsplit(sys.argv[1]).netloc, timeout=60)
    headers = headers or {"content-type": "application/json"}
    connection.request(method, path, None if body is None else json.dumps(body), headers)
    return connection.getresponse()


document = json.load(send("GET", "/v1/openapi.json"))
components = document["components"]
operations = {
    operation["operationId"]: (method.upper(), path, operation)
    for path, methods in document["paths"].items()
    for method, operation in methods.items()
}
uncalled = set(operations)
# Clients must accept new fields, but this version must describe all its fields.
for schema in components["schemas"].values():
    schema.setdefault("additionalProperties", False)


def check(value, schema):
    Draft202012Validator({**schema, "components": components}).validate(value)
    return value


def call(operation_id, body=None, status=200, **parameters):
    method, path, operation = operations[operation_id]
    uncalled.discard(operation_id)
    places = {parameter["name"]: parameter["in"] for parameter in operation["parameters"]}
    query = urlencode({name: value for name, value in parameters.items() if places[name] == "query"})
    if body is not None:
        check(body, operation["requestBody"]["content"]["application/json"]["schema"])
    response = send(method, f"{path.format(**parameters)}?{query}", body)
    # Slow work answers with 202.
    if isinstance(status, tuple) and response.status in status:
        status = response.status
    assert response.status == status, (operation_id, response.status, response.read())
    described = operation["responses"][str(status)] if status < 400 else components["responses"]["Problem"]
    media_type = response.headers["content-type"]
    content = described["content"][media_type]
    return check(json.load(response), content["schema"]) if media_type.endswith("json") else response


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


# Topics, schemas and events.
order = {"type": "order.placed.v1", "data": {"cents": 950}, "headers": [["tenant", "acme"]]}
call("createTopic", {"name": "orders"}, 201)
call("createTopic", {"name": "orders"})
call("changeTopic", {"age": "30d", "bytes": None, "overrun": "drop"}, topic="orders")
call("registerSchema", {"required": ["cents"]}, topic="orders", type=order["type"])
for key in "abcc":
    call("publish", {**order, "id": key, "key": key}, 201, topic="orders")
call("publish", {**order, "id": "later", "deliver_at": "1h"}, 201, topic="orders")
assert call("publish", {**order, "data": {}}, 422, topic="orders")["errors"]
assert call("readEvents", topic="orders")["events"]
assert call("readEvents", topic="orders", key="a")["events"]
call("showTopic", topic="orders")
call("showSchemas", topic="orders")

# One event is acknowledged, one is retried, and one becomes a dead letter.
for outcome in [
    {"outcome": "ack", "emit": [{"topic": "invoices", "type": "invoice.sent.v1", "data_base64": "AAE="}]},
    {"outcome": "retry", "delay_ms": 3_600_000},
    {"outcome": "dead_letter", "error": "no such customer"},
]:
    leased = call("lease", {"topics": ["orders"], "types": [order["type"]]}, service="billing")
    outcome.update(token=leased["events"][0]["token"])
    call("report", {"outcomes": [outcome]}, service="billing")
call("report", {"running": [{"token": outcome["token"]}]}, 410, service="billing")
call("lease", {"topics": ["orders"], "types": [order["type"]], "wait_ms": 0}, service="billing")
named = {"topics": ["orders"], "types": [order["type"]], "wait_ms": 0, "client": {"id": "a"}, "plan": {"workers": 1}}
call("lease", named, service="billing")
call("stopClient", {"state": "stopped"}, client="a")
wait_until(lambda: call("showService", service="billing")["dead_letters"])
wait_until(lambda: call("listRetrying", service="billing")["events"])
wait_until(lambda: len(call("showChain", id="a")["events"]) == 2)
call("showEvent", id="a")
call("showEventAt", topic="invoices", offset=0)
call("waitUntilSettled", service="billing", event="orders@0")
# This event can be read.
call("giveUpEvents", {"offsets": [{"first": 0, "last": 0}]}, 409, topic="orders")

# Keyed state.
call("publish", {"type": "item.added.v1", "key": "c-1", "data": {"cart": "c-1"}}, 201, topic="items")
wait_until(lambda: call("listStates", service="carts")["keys"])
assert call("listTimers", service="carts")["timers"]
call("showState", service="carts", key="c-1")
call("setState", {"state": {"items": 2}}, service="carts", key="c-2")
call("removeState", service="carts", key="c-2")
call("resetState", {"dry_run": True}, service="carts")
call("showSupervisors", service="carts")

# A caller waits again for the reply to its request.
request = {"type": "item.added.v1", "id": "asked", "key": "c-3", "data": {"cart": "c-3"}}
call("publish", request, (200, 202), topic="items", reply_from="carts", wait_ms=1)
call("waitForReply", topic="items", offset=1, id="asked", reply_from="carts", wait_ms=30_000)

# A key writes an entry, and asks another key, whose handler is too slow.
asker = {"plan": {"state_version": 1, "handlers": [{"topic": "trips"}, {"type": "tidings.answers.order.placed.v1"}]}}
call("createTopic", {"name": "trips"}, 201)
call("publish", {"type": "trip.planned.v1", "key": "t-1", "data": {}}, 201, topic="trips")
leased = call("lease", asker, service="trips")
ask = {"timeout_ms": 1, "context": 7, "requests": [{**order, "service": "billing", "topic": "orders", "key": "b"}]}
maps = {"legs": {"version": 1, "set": {"first": {"to": "Oslo"}}}}
outcome = {"outcome": "ack", "token": leased["events"][0]["token"], "asks": [ask], "maps": maps}
outcome.update(state={"legs": 1}, history={"version": 1, "changes": ["planned"], "keep": 10})
call("report", {"outcomes": [outcome]}, service="trips")
(ended,) = call("lease", asker, service="trips")["events"]
assert call("readAnswers", service="trips", ask=ended["data"]["ask"]) == ended["answers"]
assert call("readEntries", {"key": "t-1", "map": "legs", "with_state": True}, service="trips")["entries"]
assert call("showState", service="trips", key="t-1", with_asks="true")["asks"]

# That key has a history and watchers.
trip = {"service": "trips", "key": "t-1"}
assert [change["value"] for change in call("readChanges", **trip)["changes"]] == ["planned"]
assert call("showPastState", **trip, number=1)["state"]["value"] == {"legs": 1}
assert [update["kind"] for update in call("waitForUpdates", **trip, after=0)["updates"]] == ["change", "state"]
call("watchKey", **trip).close()
assert call("showStoredTime", service="trips", event="trips@0")["stored_ms"]
call("reportOldReader", {"version": 2, "supported": 1}, service="trips")

# A job records steps and reports its progress, another one waits behind it, and both end without an ack.
exporter = {"plan": {"handlers": [{"topic": "exports", "priority": "high", "cancellable": True}]}, "lease_ms": 60_000}
call("createTopic", {"name": "exports"}, 201)
export = {"type": "export.v1", "key": "ann", "data": {}}
call("publish", {**export, "id": "running"}, 201, topic="exports")
attempt = {"token": call("lease", exporter, service="exports")["events"][0]["token"]}
call("publish", {**export, "id": "waiting"}, 201, topic="exports")
job = {"topic": "exports", "offset": 0}
charge = {"name": "charge", "input_hash": "0123456789abcdef", "result": None, "started_ms": 1, "duration_ms": 2}
insure = {"name": "insure", "error": "no cover", "started_ms": 3, "duration_ms": 4}
assert call("openSteps", attempt, service="exports")["steps"] == []
for step in [charge, insure]:
    assert call("recordStep", {**attempt, "step": step}, service="exports") == {}
assert call("recordStep", {**attempt, "step": {**charge, "result": 7}}, service="exports")["step"]["result"] is None
running = {**attempt, "for_ms": 5, "progress": {"done": 1, "total": 2.5, "message": "printing"}, "step": "print"}
call("report", {"running": [running]}, service="exports")
wait_until(lambda: any("progress" in item for item in call("listWork", service="exports")["items"]))
assert call("listWork", service="exports", state="waiting", limit=1)["items"][0]["waits_for"]
assert call("showEventAt", **job)["services"][0]["steps"]
assert call("cancelEvents", {"topic": "exports", "id": "waiting"}, service="exports")["cancelled"] == 1
call("cancelEvents", {"topic": "exports", "id": "unknown"}, 404, service="exports")
call("report", {"outcomes": [{**attempt, "outcome": "dead_letter", "trace": "at print"}]}, service="exports")
wait_until(lambda: call("showService", service="exports")["dead_letters"])
assert {"trace", "steps"} <= set(call("showDeadLetter", service="exports", **job))
assert {item["state"] for item in call("listWork", service="exports")["items"]} == {"dead", "cancelled"}
assert len(call("listResults", topic="exports", offsets="0,1")) == 2

# Credentials.
call("createCredential", {"name": "shop", "publish": ["orders"]}, 201)
call("setPermissions", {"consume": {"shop": ["invoices"]}, "publish": [], "publish_rate": 5}, name="shop")
call("setExpiry", {"expires_in_ms": 3_600_000}, name="shop")
call("rotateCredential", {"keep_old_ms": 60_000}, name="shop")
call("showCredential", name="shop")

# The socket. Only an upgrade opens it, and that response has no body.
call("openSocket", status=426)
upgrade = {
    "connection": "upgrade",
    "upgrade": "websocket",
    "sec-websocket-version": "13",
    "sec-websocket-key": "AAAAAAAAAAAAAAAAAAAAAA==",
    "sec-websocket-protocol": "tidings.v1",
}
method, path, operation = operations["openSocket"]
with send(method, path, headers=upgrade) as switched:
    assert "content" not in operation["responses"][str(switched.status)]

# The live stream, backups, and all reads that need no parameter.
tick = next(line for line in call("watch") if line.startswith(b"data:"))
check(json.loads(tick.removeprefix(b"data:")), {"$ref": "#/components/schemas/Overview"})
cluster = call("showStatus")["cluster"]
call("exportRows", cluster=cluster)
call("exportEntries", cluster=cluster, first=1, last=1)
call("exportEvents", cluster=cluster, topic=1, end=1, **{"from": 0})
call("recordBackup", {})
call("advanceTime", {"ms": 0}, 409)
call("explainCode", code="T0122")
# This node is no cell.
call("listCells", status=404)
call("movePartitions", {"to": 2, "partitions": [0]}, 404)
call("abortMoves", {}, 404)
call("retireCell", {"cell": 2}, 404)
for operation_id in sorted(uncalled):
    method, _, operation = operations[operation_id]
    if method == "GET" and not any(parameter["required"] for parameter in operation["parameters"]):
        call(operation_id)

# Repairs.
call("pauseService", {}, service="billing")
call("changeService", {"dead_letter_bytes": "1GiB"}, service="billing")
call("retry", {"all": True}, service="billing")
call("cancelEvents", {"key": "nobody"}, service="billing")
call("addDeadLetter", {"topic": "orders", "offset": 1, "reason": "too late"}, service="billing")
call("editDeadLetter", {"data": {"cents": 1}}, service="billing", topic="orders", offset=2)
call("showDeadLetter", service="billing", topic="orders", offset=2)
call("listServiceDeadLetters", service="billing", limit=1)
call("redrive", {"where": {"since": "1h"}, "dry_run": True}, service="billing")
call("discard", {"all": True}, service="billing")
call("seek", {"topic": "orders", "to": "start", "dry_run": True}, service="billing")
call("resumeService", {}, service="billing")
call("restartService", {}, service="carts")
call("retryRejected", {"end": 7}, 404, service="bridge.none")

# Schedules.
call("setSchedule", {"cron": "@yearly", "topic": "reports", "type": "report.due.v1"}, name="report")
call("runSchedule", {}, name="report")
call("showSchedule", name="report")
call("listSchedules")
call("removeSchedule", name="report")

# A workflow run pauses in its first activation, is resumed, and sleeps.
claim = {"topic": "claims", "type": "claim.v1", "on_max_attempts": "pause_key", "workflow": {"receives": []}}
claims = {"plan": {"state_version": 1, "handlers": [claim]}}
run = {"key": "ann", "id": "claim-1"}
call("createTopic", {"name": "claims"}, 201)
call("publish", {"type": "claim.v1", "data": {}, **run}, 201, topic="claims")
leased = call("lease", claims, service="claims")
outcome = {"outcome": "step_failed", "token": leased["events"][0]["token"], "error": "the bank refused"}
call("report", {"outcomes": [outcome]}, service="claims")
wait_until(lambda: [it["status"] for it in call("listRuns", service="claims")["runs"]] == ["paused"])
assert call("waitForRun", service="claims", wait_ms=0, **run)["status"] == "paused"
call("showRun", service="claims", **run)
assert call("resumeRun", run, service="claims")["resumed"]
nap = {"name": "nap", "kind": "sleep", "timeout_ms": 0}
turn = {"records": [{"name": "price", "kind": "once", "value": 7}], "ending": "waiting", "wait": nap}
[begun] = call("lease", claims, service="claims")["events"]
call("report", {"outcomes": [{"outcome": "ack", "token": begun["token"], "turn": turn}]}, service="claims")
[woken] = call("lease", claims, service="claims")["events"]
page = call("readActivation", {"token": woken["token"], "page": "r0.0"}, service="claims")
assert page["records"] == woken["activation"]["records"] != []
done = {"outcome": "ack", "token": woken["token"], "turn": {"ending": "completed"}}
call("report", {"outcomes": [done]}, service="claims")
wait_until(lambda: call("waitForRun", service="claims", wait_ms=0, **run)["status"] == "completed")
restart = call("restartRun", {**run, "from": "nap", "dry_run": True}, service="claims")
assert (restart["kept"], [it["name"] for it in restart["repeated"]]) == (1, ["nap"])

# Removals. A lone node has no other node to remove, and it leaves a service soon after the last lease.
erasure = {"keys": ["c-1"], "services": ["carts"], "discard_unhandled": True}
call("erase", erasure, (200, 202))
wait_until(lambda: call("listErasures")["erasures"])
call("cancelScheduled", id="later")
call("revokeCredential", name="shop")
call("removeSchemas", topic="orders", type=order["type"], owner="*")
call("removeTopic", topic="invoices")
call("removeNodes", {"nodes": ["n2"]}, 409)
call("continueWithout", {"nodes": ["n2"]}, 404)
wait_until(lambda: not call("showService", service="billing")["members"])
call("forgetType", {"type": order["type"]}, service="billing")
call("unsubscribe", service="billing", topic="orders", dry_run="true")
call("renameService", {"name": "invoicing"}, service="billing")
call("removeService", service="invoicing")
call("drainNode", {}, 202, node="n1")

assert not uncalled, f"call {sorted(uncalled)} in {__file__}"
print(f"{len(operations)} operations match the document")
