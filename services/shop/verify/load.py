"""Changes prices over REST and starts the nightly job, until `tidings verify` ends this program."""

import json
import os
import random
import subprocess
import time
from http.client import HTTPException
from threading import Thread
from urllib.request import Request, urlopen

CATALOG = os.environ["VERIFY_CATALOG_URL"]
WRITERS = 4


def change_prices() -> None:
    while True:
        # The writers share two products, so their transactions compete.
        url = f"{CATALOG}/products/tea-{random.randrange(2)}/price"
        body = json.dumps({"cents": random.randrange(1, 10_000)}).encode()
        request = Request(url, body, {"content-type": "application/json"}, method="PUT")
        try:
            urlopen(request, timeout=10).close()
        except (OSError, HTTPException) as error:
            print(f"the catalog or its database is down: {error}", flush=True)
        time.sleep(0.4)


for _ in range(WRITERS):
    Thread(target=change_prices, daemon=True).start()
while True:
    subprocess.run([os.environ["TIDINGS_BIN"], "schedule", "run", "catalog.report_stock"])
    time.sleep(5)
