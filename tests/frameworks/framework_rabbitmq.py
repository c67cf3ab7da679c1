"""Runs RabbitMQ on loopback. The server is $ACCEPT_RABBITMQ, or else Debian's."""

import os
import signal
import socket
from contextlib import ExitStack, suppress
from pathlib import Path

from framework_harness import Program, free_port, wait_until

SERVER = os.environ.get("ACCEPT_RABBITMQ", "/usr/lib/rabbitmq/bin/rabbitmq-server")
ERLANG_FLAGS = "+S 2:2 +sbwt none -kernel inet_dist_use_interface {127,0,0,1}"


def start_rabbitmq(folder: Path, cleanup: ExitStack) -> str:
    """Returns the URL of a new server once it accepts clients."""
    port, mapper = free_port(), free_port()
    epmd = Program(("epmd", "-port", mapper, "-address", "127.0.0.1"), folder / "epmd.log")
    cleanup.callback(epmd.stop)
    environment = {
        "HOME": folder,
        "ERL_EPMD_PORT": mapper,
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "RABBITMQ_CONF_ENV_FILE": "/dev/null",
        "RABBITMQ_CONFIG_FILE": folder / "server.conf",
        "RABBITMQ_NODENAME": f"t{port}@localhost",
        "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
        "RABBITMQ_NODE_PORT": port,
        "RABBITMQ_DIST_PORT": free_port(),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": ERLANG_FLAGS,
        "RABBITMQ_MNESIA_BASE": folder / "data",
        "RABBITMQ_LOG_BASE": folder / "log",
        "RABBITMQ_PID_FILE": folder / "pid",
        "RABBITMQ_ENABLED_PLUGINS_FILE": folder / "plugins",
    }
    variables = [f"{name}={value}" for name, value in environment.items()]
    script = Program(("env", *variables, SERVER), folder / "server.log")
    cleanup.callback(script.stop)
    cleanup.callback(kill_server, folder / "pid")

    def accepts_clients() -> bool:
        assert script.process.poll() is None, f"{SERVER} has exited; see {script.output}"
        with socket.create_connection(("127.0.0.1", int(port))):
            return True

    wait_until(accepts_clients, "RabbitMQ")
    return f"amqp://127.0.0.1:{port}"


def kill_server(pid_file: Path) -> None:
    """The server outlives the script that has started it."""
    with suppress(FileNotFoundError, ProcessLookupError):
        os.kill(int(pid_file.read_text()), signal.SIGKILL)
