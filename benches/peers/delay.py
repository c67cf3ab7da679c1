"""Delays every TCP packet on loopback, also on kernels without netem.

The routes of the current network namespace send each packet into a TUN device. A child process
writes it back after the delay.
"""

import fcntl
import multiprocessing
import os
import select
import struct
import subprocess
import time
from collections import deque
from pathlib import Path

DEVICE = "delay0"
PACKET_BYTES_MAX = 65_535
ROUTES = f"""
link set {DEVICE} up mtu {PACKET_BYTES_MAX} txqueuelen 30000
route add 127.0.0.0/8 dev {DEVICE} src 127.0.0.1 table 100
rule add pref 10 iif {DEVICE} lookup local
rule add pref 20 ipproto tcp lookup 100
rule add pref 30 lookup local
rule del pref 0
"""


def delay_loopback(seconds: float) -> None:
    """Starts the delay, until this process exits. Call `leave_network` first."""
    set_interface, tun_without_header = 0x4004_54CA, 0x1001
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, set_interface, struct.pack("16sH22x", DEVICE.encode(), tun_without_header))
    for name, value in {"route_localnet": "1", "accept_local": "1", "rp_filter": "0"}.items():
        for interface in ("all", DEVICE):
            Path("/proc/sys/net/ipv4/conf", interface, name).write_text(value)
    subprocess.run(["ip", "-batch", "-"], input=ROUTES, text=True, check=True)
    fork = multiprocessing.get_context("fork")
    fork.Process(target=forward, args=(device, seconds), daemon=True).start()


def forward(device: int, seconds: float) -> None:
    waiting: deque[tuple[float, bytes]] = deque()
    while True:
        timeout = max(0, waiting[0][0] - time.monotonic()) if waiting else None
        is_readable, _, _ = select.select([device], [], [], timeout)
        if is_readable:
            waiting.append((time.monotonic() + seconds, os.read(device, PACKET_BYTES_MAX)))
        while waiting and waiting[0][0] <= time.monotonic():
            os.write(device, waiting.popleft()[1])
