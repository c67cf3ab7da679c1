"""Starts and measures the processes of a comparison, in a network that has only loopback."""

import contextlib
import ctypes
import fcntl
import itertools
import os
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

Process = subprocess.Popen[bytes]

# Nothing else listens in the new network, so all ports are free.
ports = itertools.count(26_000)


def leave_network() -> None:
    """Restate looks for a new release even with telemetry off, so it must not reach anything."""
    new_network, new_user, set_flags, up = 0x4000_0000, 0x1000_0000, 0x8914, 1
    unshare = ctypes.CDLL(None).unshare
    if unshare(new_network) and unshare(new_network | new_user):
        sys.exit("cannot create a network namespace")
    with socket.socket() as control:
        fcntl.ioctl(control, set_flags, struct.pack("16sH22x", b"lo", up))


class Processes(contextlib.ExitStack):
    """The processes of one measurement, in a temporary folder. `VERBOSE=1` shows their output."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = self.enter_context(tempfile.TemporaryDirectory(prefix="compare-"))

    def spawn(self, *command: object, has_pipes: bool = False, **variables: object) -> Process:
        env = {name: value for name, value in os.environ.items() if not name.startswith("TIDINGS_")}
        for name, value in variables.items():
            is_overridden = name.startswith("RESTATE_") and name in env
            if not is_overridden:
                env[name] = str(value)
        env["TMPDIR"] = self.folder
        output = None if os.getenv("VERBOSE") else subprocess.DEVNULL
        process = subprocess.Popen(
            list(map(str, command)),
            env=env,
            cwd=self.folder,
            stdin=subprocess.PIPE if has_pipes else None,
            stdout=subprocess.PIPE if has_pipes else output,
            stderr=output,
        )
        self.callback(process.wait)
        self.callback(process.kill)
        return process


def wait_until(is_done: Callable[[], object], seconds: float = 90) -> None:
    """Repeats a call while it returns `False` or raises `OSError`."""
    end, reason = time.monotonic() + seconds, "the condition is false"
    while time.monotonic() < end:
        try:
            if is_done() is not False:
                return
        except OSError as error:
            reason = str(error)
        time.sleep(0.02)
    sys.exit(f"not done after {seconds} s: {reason}")


def wait_for_port(port: int) -> None:
    wait_until(lambda: socket.create_connection(("127.0.0.1", port)).close())


def cpu_us(pid: int) -> float:
    """The CPU time of a process. The id of its clock is the result of `clock_getcpuclockid`."""
    return time.clock_gettime(~pid << 3 | 2) * 1e6


def thread_cpu_us(pid: int, name: str) -> float:
    """The CPU time of a process's threads with this name."""
    tasks = Path(f"/proc/{pid}/task").iterdir()
    named = [task for task in tasks if (task / "comm").read_text().strip() == name]
    return sum(int((task / "schedstat").read_text().split()[0]) for task in named) / 1000


def memory_mib(pid: int, field: str) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split(f"{field}:")[1].split()[0]) / 1024


def proportional_mib(pid: int, field: str) -> float:
    """Memory in which pages that several processes share, such as their program, count once."""
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return int(rollup.split(f"{field}:")[1].split()[0]) / 1024


def n_wake_ups(pid: int) -> int:
    """How often the living threads of a process have gone to sleep, and so were woken."""
    statuses = [it.read_text() for it in Path(f"/proc/{pid}/task").glob("*/status")]
    return sum(int(it.split("\nvoluntary_ctxt_switches:")[1].split()[0]) for it in statuses)
