"""Checks that each customer's orders were paid exactly once, in order, with the right totals."""

import json
import os
import subprocess
import sys
from collections import Counter, defaultdict
from typing import Any


def read(topic: str) -> list[Any]:
    command = [os.environ["TIDINGS_BIN"], "tail", topic, "--from=start", "--no-follow", "-ojson"]
    return [json.loads(line) for line in subprocess.check_output(command).splitlines()]


orders = read("orders")
totals = Counter[str]()
expected = defaultdict(list)
for order in orders:
    customer = order["key"]
    totals[customer] += order["data"]["cents"]
    expected[customer].append((order["data"]["order_id"], totals[customer]))

paid = defaultdict(list)
for payment in read("payments"):
    paid[payment["key"]].append((payment["data"]["order_id"], payment["data"]["total_cents"]))

if not orders:
    sys.exit("no order was published")
for customer in expected | paid:
    if paid[customer] != expected[customer]:
        sys.exit(f"{customer}: expected {expected[customer]}, but found {paid[customer]}")
print(f"{len(orders)} orders were each paid once, in order")
