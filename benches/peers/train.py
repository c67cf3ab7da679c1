#!/usr/bin/env python3
"""Runs the training loads for profile-guided optimization in `packaging/build.py`. Needs Linux.

Code that no load reaches is optimized for size, so each busy path of a node needs one. A process
writes its profile only when it exits, so each node here is stopped, and not killed.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from itertools import product
from pathlib import Path

from interfaces import FEATURES, SIZES
from order_load import STEADY_RATE, Load, Options, Tidings, generate_orders
from processes import Processes, leave_network

RUST_LOADS = [
    "publish --for 2s --ids --batch 20 --size 2KiB",
    "e2e --for 3s --services 3",
    "e2e --for 3s --stateful --keys 20000",
    "e2e --for 2s --stateful --keys zipf",
    "e2e --for 2s --handler-time 5ms --workers 100 --failing 20",
    "latency --for 3s --rate 500",
    "ask --events 1000",
    "sizes --entries 5000 --requests 1000 --events 5000",
]
N_CLUSTER_EVENTS = 200_000
ROUND_SECONDS = 0.3
SECONDS_MAX = 120


def train_rust_services(options: Options) -> None:
    for load in RUST_LOADS:
        print(f"training: tidings bench {load}", flush=True)
        command = [options.tidings, "bench", *load.split(), "--output=none", "--quiet"]
        with tempfile.TemporaryDirectory() as folder:
            subprocess.run(command, cwd=folder, check=True, timeout=SECONDS_MAX)


def train_cluster(options: Options) -> None:
    print("training: three nodes", flush=True)
    with Processes() as processes:
        options.orders = Path(processes.folder, "orders.ndjson")
        options.orders.write_text("\n".join(generate_orders()))
        cluster = Tidings(processes, options)
        cluster.counters()
        load = Load(cluster, "counts", ["read-counts"])
        load.run(N_CLUSTER_EVENTS, 0)
        load.run(5 * STEADY_RATE, STEADY_RATE)


def train_gateway(options: Options) -> None:
    for name, size, interface in product(FEATURES, SIZES, ("python", "http")):
        print(f"training: {name}, {size}, {interface}", flush=True)
        with Processes() as processes:
            feature = FEATURES[name](SIZES[size], options)
            feature.start(processes, interface)
            feature.measure()
            feature.client.process.kill()
            feature.server.terminate()
            if code := feature.server.wait(SECONDS_MAX):
                sys.exit(f"the node exited with code {code}; VERBOSE=1 shows why")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tidings", type=os.path.abspath, help="a build that records its profile")
    parser.set_defaults(seconds=ROUND_SECONDS, rust=None)
    options = parser.parse_args()
    # The loads must not touch a cluster that is in use.
    leave_network()
    for name in [it for it in os.environ if it.startswith("TIDINGS_")]:
        del os.environ[name]
    train_rust_services(options)
    train_cluster(options)
    train_gateway(options)


if __name__ == "__main__":
    main()
