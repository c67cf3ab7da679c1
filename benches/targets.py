"""Speed targets for the figures that tests print. `figures.py --targets` checks them.

The tests only check behaviour, so that they pass on a busy machine.
"""

import os
import re
import subprocess
from math import inf
from pathlib import Path
from typing import NamedTuple


class Target(NamedTuple):
    figure: str
    at_most: float = inf
    at_least: float = -inf


# Each key is a part of a test's name.
TARGETS = {
    "a_node_restarts_with_a_large_log": [
        Target("empty start ms", 150),
        Target("restart ms", 1500),
    ],
    "a_sign_up_is_mailed_and_counted": [Target("sign-up ms", 50)],
    "events_of_an_unknown_version_do_not": [Target("handled ms", 2000)],
    "endless_loops_make_the_node_unready": [
        Target("unready ms", 10_000),
        Target("stop after drain ms", 2000),
    ],
    "one_failed_sync_ends_the_node": [Target("exit ms", 1000)],
    "a_failed_write_ends_the_node": [Target("exit ms", 1000)],
    "the_node_goes_on_when": [Target("slowest probe ms", 1000)],
    "one_node_can_be_understood_and_operated": [
        Target("headline ms", 6000),
        Target("failure shown ms", 5000),
        Target("main thread %", 70),
    ],
    "a_killed_node_is_linked_again": [Target("noticed ms", 1000)],
    "a_suspended_node_is_given_up": [Target("noticed ms", 2500)],
    "strangers_are_refused": [Target("refused ms", 2500)],
    "three_nodes_start_and_restart": [Target("start ms", 5000), Target("restart ms", 3000)],
    "an_idle_node_wakes_rarely": [Target("idle CPU %", 2.5)],
    "the_cluster_recovers_from_leader_crashes": [
        Target("publish_p50_ms", 1200),
        Target("publish_max_ms", 2000),
        Target("delivery_p50_ms", 2000),
        Target("delivery_max_ms", 3000),
    ],
    "a_rolling_update_waits_for_a_lagging_node": [Target("publish_max_ms", 2000)],
    "the_crash_of_a_follower_refuses_no_publish": [Target("publish_max_ms", 500)],
    "stopping_every_instance_does_not_disturb": [Target("publish_max_ms", 500)],
    "an_upgrade_with_a_rollback_loses_nothing": [
        Target("publish_max_ms", 2000),
        Target("delivery_max_ms", 2000),
    ],
    "failing_keys_spare_the_healthy_ones": [Target("p99 ratio", 2), Target("repair ms", 60_000)],
    "among_a_million_pending": [Target("lateness p99 ms", 100)],
    "many_dead_letters_stop_no_healthy_key": [
        Target("page ms", 100),
        Target("healthy event ms", 5000),
    ],
    "two_million_keys_cost_little_memory": [
        Target("failover ratio", 1.25),
        Target("restart ms", 5000),
    ],
    "building_much_state_does_not_block": [Target("blocked %", 10)],
    "another_node_takes_over_the_bridges": [Target("takeover ms", 4000)],
    "bridges_continue_after_the_broker_was_away": [Target("resumed ms", 15_000)],
    "bridges_copy_a_large_backlog": [
        Target("read ratio", at_least=0.4),
        Target("write ratio", at_least=0.5),
    ],
}
KAFKA_TARGETS = {
    # Kafka notices a crash only after `session.timeout.ms`.
    "another_node_takes_over_the_bridges": [Target("takeover ms", 11_000)],
    "bridges_continue_after_the_broker_was_away": [Target("resumed ms", 15_000)],
    # Kafka's client only counts the records it has fetched, while a bridge maps and stores each.
    "bridges_copy_a_large_backlog": [
        Target("read ratio", at_least=0.18),
        Target("write ratio", at_least=0.2),
    ],
}
RUN_TESTS = """cargo test --locked --release --workspace --features brokers,kafka-tls
    --test accept --test cluster -- --include-ignored --test-threads 1 --show-output"""


def is_met(target: Target, output: str) -> bool:
    """Whether the output has the figure, and all its values meet the target."""
    line = rf"^figure {re.escape(target.figure)} = (\S+)$"
    values = [float(it) for it in re.findall(line, output, re.MULTILINE)]
    print(f"{target}: {values or 'not measured'}", flush=True)
    return bool(values) and all(target.at_least <= it <= target.at_most for it in values)


def find_misses(root: Path, only: str) -> list[str]:
    """Runs each test whose name contains `only`, alone and at full size."""
    if not any(only in test for test in TARGETS):
        return [f"no test with a target matches {only!r}"]
    misses = []
    for broker, tests in (("nats", TARGETS), ("kafka", KAFKA_TARGETS)):
        env = os.environ | {"ACCEPT_FULL": "1", "ACCEPT_BROKER": broker}
        for test, targets in tests.items():
            if only not in test:
                continue
            name = f"{test} ({broker})" if test in KAFKA_TARGETS else test
            print(f"\n== {name}", flush=True)
            if "upgrade" in test:
                subprocess.run(root / "tests/upgrade/build-next.sh", check=True)
            command = [*RUN_TESTS.split(), test]
            run = subprocess.run(command, cwd=root, env=env, stdout=subprocess.PIPE, text=True)
            if run.returncode != 0:
                print(run.stdout)
                misses.append(f"{name} failed")
            misses += [f"{name} missed {it}" for it in targets if not is_met(it, run.stdout)]
    return misses
