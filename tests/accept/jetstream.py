"""A small client for the checks in nats.bash. It sends headers exactly as they are given, valid or not."""

import json
import os
import socket

connection = socket.create_connection(("127.0.0.1", int(os.environ["PORT"])), timeout=20)
replies = connection.makefile("rb")
connection.sendall(b'CONNECT {"verbose":false,"headers":true}\r\nSUB reply 1\r\n')


def request(subject, payload="", headers=()):
    """Sends a message whose headers are lines, and returns the reply. Raises an error that the reply has."""
    head = "".join(f"{line}\r\n" for line in ("NATS/1.0", *headers, ""))
    connection.sendall(f"HPUB {subject} reply {len(head)} {len(head + payload)}\r\n{head}{payload}\r\n".encode())
    while not (line := replies.readline()).startswith(b"MSG"):
        assert line, "the server has closed the connection"
    reply = json.loads(replies.read(int(line.split()[-1]) + 2))
    assert "error" not in reply, reply
    return reply


def create(name, verb="CREATE", **settings):
    """Creates a stream for the subjects that begin with its name."""
    request(f"$JS.API.STREAM.{verb}.{name}", json.dumps({"name": name, "subjects": [f"{name}.>"], **settings}))


def count(name):
    """Prints how many messages a stream has."""
    print(request(f"$JS.API.STREAM.INFO.{name}")["state"]["messages"])
