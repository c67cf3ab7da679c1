"""The client of `interfaces.py` that has no library: only threads, `http.client` and `json`."""

import gc
import http.client
import json
import os
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

N_CALLERS = 64
N_BATCH_CALLERS = 4
N_WORKERS = 8
BATCH_ORDERS = 1_000
DELAY_MS = 10
# The acks of one lease can exceed the limit of a request.
REPORT_BYTES = 500_000
EVENTS = "/v1/topics/baskets/events"

Json = dict[str, Any]
encode = json.JSONEncoder(separators=(",", ":")).encode


class Connection:
    def __init__(self, url: str) -> None:
        self.http = http.client.HTTPConnection(url.removeprefix("http://"), timeout=60)

    def send(self, path: str, body: bytes | bytearray | None, content_type: str) -> Any:
        self.http.request("POST" if body else "GET", path, body, {"content-type": content_type})
        response = self.http.getresponse()
        content = response.read()
        if response.status >= 300:
            raise OSError(f"{path}: {response.status} {content[:400]!r}")
        return json.loads(content)

    def call(self, path: str, body: Json | None = None) -> Any:
        """Sends a POST if there is a body, and otherwise a GET."""
        return self.send(path, encode(body).encode() if body else None, "application/json")


class Local(threading.local):
    """Each thread has its own connection."""

    def __init__(self) -> None:
        self.node = Connection(os.getenv("TIDINGS_CLIENT__SERVER", "http://127.0.0.1:7270"))


local = Local()
# The cents of each operation. `append` needs no lock.
tally: list[int] = []


def cents(order: Json | None) -> int:
    return order["items"][0]["unit_price_cents"] if order else 0


def stateless(event: Json) -> Json:
    tally.append(cents(event["data"]["orders"][0]))
    return {}


def stateful(event: Json) -> Json:
    orders = event["state"].get("value", {"orders": []})["orders"]
    tally.append(cents(orders.pop(0) if orders else None))
    return {"state": {"orders": orders + event["data"]["orders"]}}


def maps(event: Json) -> Json:
    basket, found = event["data"], []
    entries = {f"{slot:020}": order for slot, order in enumerate(basket["orders"], basket["slot"])}
    if revision := event["state"].get("revision"):
        read = {"key": event["key"], "map": "orders", "names": [min(entries)], "revision": revision}
        found = local.node.call("/v1/services/maps/state/entries", read)["entries"]
    tally.append(cents(found[0]["value"] if found else None))
    return {"maps": {"orders": {"version": 1, "set": entries}}}


def timers(event: Json) -> Json:
    if event["type"] == "basket.v1":
        return {"state": {"orders": event["data"]["orders"]}, "timers": {"due": DELAY_MS}}
    tally.append(cents(event["state"]["value"]["orders"][0]))
    return {"delete_state": True}


def asks(event: Json) -> Json:
    if event["type"] == "basket.v1":
        quotes = [{"key": order["customer"], "order": order} for order in event["data"]["orders"]]
        fields = {"service": "prices", "topic": "quotes", "type": "quote.v1"}
        requests = [fields | {"key": quote["key"], "data": quote} for quote in quotes]
        return {"asks": [{"timeout_ms": 300_000, "requests": requests}]}
    path = f"/v1/services/asks/asks/{event['data']['ask']}/answers"
    page = event.get("answers") or local.node.call(path)
    items = page["items"]
    while page["next"] is not None:
        page = local.node.call(f"{path}?from={page['next']}")
        items += page["items"]
    tally.append(sum(item["reply"] for item in items))
    return {}


def prices(event: Json) -> Json:
    return {"reply": cents(event["data"]["order"])}


BASKETS = {"topic": "baskets", "type": "basket.v1"}
PLANS: dict[Callable[[Json], Json], Json] = {
    stateless: {"handlers": [BASKETS]},
    stateful: {"state_version": 1, "handlers": [BASKETS]},
    maps: {"state_version": 1, "handlers": [BASKETS]},
    timers: {"state_version": 1, "handlers": [BASKETS, {"type": "tidings.timer.v1"}]},
    asks: {"state_version": 1, "handlers": [BASKETS, {"type": "tidings.answers.quote.v1"}]},
    prices: {"handlers": [{"topic": "quotes", "type": "quote.v1"}]},
}


def work(handler: Callable[[Json], Json]) -> None:
    service = f"/v1/services/{handler.__name__}"
    while True:
        lease = local.node.call(f"{service}/lease", {"max_events": 256, "plan": PLANS[handler]})
        acks, n_bytes = list[str](), 0
        for n_handled, event in enumerate(lease["events"], 1):
            acks.append(encode({"token": event["token"], "outcome": "ack"} | handler(event)))
            n_bytes += len(acks[-1])
            if n_bytes > REPORT_BYTES or n_handled == len(lease["events"]):
                report = f'{{"outcomes":[{",".join(acks)}]}}'
                local.node.send(f"{service}/report", report.encode(), "application/json")
                acks, n_bytes = [], 0


def call(task: str, baskets: list[Json]) -> None:
    if task == "stateful":
        found = local.node.call(f"/v1/services/stateful/state?key={baskets[0]['key']}")
        tally.append(cents(found["state"]["orders"][0]))
        return
    events = [{"type": "basket.v1", "key": basket["key"], "data": basket} for basket in baskets]
    if task == "publish":
        local.node.call(EVENTS, events[0])
    elif task == "scheduled":
        local.node.call(EVENTS, events[0] | {"deliver_at": f"{DELAY_MS}ms"})
    else:
        local.node.send(EVENTS, "\n".join(map(encode, events)).encode(), "application/x-ndjson")
    tally.extend([cents(basket["orders"][0]) for basket in baskets])


def exit_after(crash: threading.ExceptHookArgs) -> None:
    threading.__excepthook__(crash)
    os._exit(1)


def main(task: str, path: str) -> None:
    baskets = [json.loads(line) for line in Path(path).read_text().splitlines()]
    size = BATCH_ORDERS // len(baskets[0]["orders"]) if task == "batches" else 1
    inputs = [baskets[start : start + size] for start in range(0, len(baskets), size)]
    # A real program does not hold its inputs, so the collector should not visit them.
    gc.freeze()
    threading.excepthook = exit_after
    for handler in PLANS:
        if handler.__name__ == task or (handler, task) == (prices, "asks"):
            for _ in range(N_WORKERS):
                threading.Thread(target=work, args=[handler], daemon=True).start()
    callers = ThreadPoolExecutor(N_BATCH_CALLERS if task == "batches" else N_CALLERS)
    print("ready", flush=True)
    for line in sys.stdin:
        n_calls, n_operations = map(int, line.split())
        list(callers.map(lambda number: call(task, inputs[number % len(inputs)]), range(n_calls)))
        while len(tally) < n_operations:
            time.sleep(0.005)
        print(len(tally), sum(tally), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
