"""The protocol of a node's socket, without any I/O. Both transports move its bytes.

A socket is a WebSocket that carries requests, responses and pushed events. Each message is a line
of JSON, which is its head, and then the body.
"""

import logging
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import cast

import msgspec
from websockets.client import ClientProtocol
from websockets.frames import BINARY, CLOSE, CONT, PING, TEXT, CloseCode, Frame
from websockets.http11 import Response
from websockets.protocol import OPEN
from websockets.typing import Subprotocol
from websockets.uri import parse_uri

from ._protocol import check_size
from ._wire import CancelNotice, ClientHead, NodeHead, NodesNotice, Problem
from .errors import Refused

_SUBPROTOCOL = Subprotocol("tidings.v1")
# In a plain request, this header asks for the nodes' URLs. In its response, it lists them.
NODE_URLS = "tidings-node-urls"
_HEAD_BYTES_MAX = 16 * 1024
# A node that refuses the upgrade with one of these statuses would refuse any other request too.
_GENERAL_REFUSALS = (401, 421, 429, 503)
_DATA = (BINARY, TEXT, CONT)

# At the level `DEBUG`, websockets would log the secret and all payloads.
_frames_log = logging.Logger("tidings.socket", logging.WARNING)


class RawRequest(msgspec.Struct):
    method: str
    # It lacks the prefix of a proxy.
    path: str
    body: bytes | None
    # On a socket, this native frame replaces the method, the path and the headers.
    head: ClientHead | None = None
    headers: dict[str, str] | None = None
    # Makes the request a subscription, whose time limit ends with its first push.
    on_push: Callable[[bytes | bytearray], None] | None = None
    # Gets the tokens of the socket's cancelled events.
    on_cancel: Callable[[str], None] | None = None
    needs_http: bool = False


class RawResponse(msgspec.Struct, gc=False):
    status: int
    content: bytes | bytearray
    nodes: NodesNotice | None = None


class NotSent(Exception):
    """There was no connection, so the node has not seen the request."""


class UpgradeRefused(Exception):
    """The node has refused the socket with a problem that counts for each request."""

    def __init__(self, response: RawResponse) -> None:
        self.response = response


class NoSocket(Exception):
    """The URL has answered, but not with a socket. Plain HTTP may still work."""

    def __init__(self, reason: str, may_be_outage: bool = False) -> None:
        super().__init__(reason)
        # A proxy gives the same answer while the node behind it is down.
        self.may_be_outage = may_be_outage


_encode = msgspec.json.Encoder().encode
_decode_head = msgspec.json.Decoder(NodeHead).decode


class SocketProtocol:
    """One connection, whose first output is the upgrade. Requests may follow once it `is_open`."""

    def __init__(self, node: str, headers: dict[str, str]) -> None:
        self.uri = parse_uri(f"ws{node.removeprefix('http')}/v1/socket")
        self.is_open = False
        # The node will stop, and wants no further requests.
        self.is_draining = False
        # The latest announcement of the cluster's nodes, which the transport takes.
        self.nodes: NodesNotice | None = None
        # The subscription IDs and bodies of the pushes, which the transport takes.
        self.pushes: deque[tuple[int, bytearray]] = deque()
        # The tokens of cancelled events, likewise.
        self.cancelled: list[str] = []
        # The output has the answer to a ping.
        self.is_pinged = False
        # The reason why nothing more will arrive.
        self.error: Exception | None = None
        self._ids = count(1)
        self._fragments = bytearray()
        self._websocket = ClientProtocol(
            self.uri, subprotocols=[_SUBPROTOCOL], max_size=None, logger=_frames_log
        )
        upgrade = self._websocket.connect()
        for name, value in headers.items():
            upgrade.headers.pop(name, None)
            upgrade.headers[name] = value
        self._websocket.send_request(upgrade)

    def encode(self, request: RawRequest) -> tuple[int, bytes]:
        """Returns a new id and the message. Raises `Refused` if that would end the socket."""
        id, body = next(self._ids), request.body or b""
        fields = request.head or ClientHead(
            method=request.method, path=request.path, headers=request.headers
        )
        fields.id = id
        head = _encode(fields)
        if len(head) >= _HEAD_BYTES_MAX:
            sizes = f"{len(head)} bytes; the limit is {_HEAD_BYTES_MAX}"
            raise Refused(f"the request's path and headers are {sizes}", 431)
        check_size(body)
        return id, b"\n".join((head, body))

    def send(self, message: bytes) -> None:
        self._websocket.send_binary(message)

    def cancel(self, id: int) -> None:
        self.send(b'{"cancel":%d}' % id)

    def close(self) -> None:
        if self._websocket.state is OPEN:
            self._websocket.send_close(CloseCode.NORMAL_CLOSURE)
        self.is_open = False

    def take_output(self) -> bytes:
        """The bytes to write."""
        self.is_pinged = False
        return b"".join(self._websocket.data_to_send())

    def receive(self, data: bytes | memoryview) -> dict[int, RawResponse]:
        """Takes the next bytes, or none at the end, and returns the responses by their ids."""
        if data:
            self._websocket.receive_data(bytes(data))
        else:
            self._websocket.receive_eof()
        responses: dict[int, RawResponse] = {}
        for event in self._websocket.events_received():
            if not isinstance(event, Frame):
                self._check_upgrade(cast(Response, event))
            elif event.opcode in _DATA:
                self._fragments += event.data
                if event.fin:
                    self._read_message(responses)
            elif event.opcode is PING:
                self.is_pinged = True
            elif event.opcode is CLOSE:
                self._end(ConnectionError(f"the socket was closed: {self._websocket.close_rcvd}"))
        if fault := self._websocket.parser_exc or self._websocket.handshake_exc:
            if data and self._websocket.handshake_exc:
                self._end(NoSocket(f"the WebSocket upgrade failed: {fault}"))
            self._end(ConnectionError(f"the socket broke: {fault}"))
        return responses

    def _check_upgrade(self, response: Response) -> None:
        status, content = response.status_code, bytes(response.body)
        if self._websocket.subprotocol == _SUBPROTOCOL and not self._websocket.handshake_exc:
            self.is_open = True
        elif status in _GENERAL_REFUSALS and is_problem(content):
            self._end(UpgradeRefused(RawResponse(status, content)))
        else:
            reason = f"the WebSocket upgrade returned status {status}"
            self._end(NoSocket(reason, may_be_outage=status >= 500))

    def _read_message(self, responses: dict[int, RawResponse]) -> None:
        line, _, body = self._fragments.partition(b"\n")
        self._fragments.clear()
        try:
            head = _decode_head(line)
        except ValueError as error:
            return self._end(ConnectionError(f"a message has no valid head: {error}"))
        if head.push is not None:
            self.pushes.append((head.push, body))
        elif head.notice is None:
            responses[head.id] = RawResponse(head.status, body)
        elif head.notice == "cancel":
            self.cancelled.append(msgspec.json.decode(body, type=CancelNotice).token)
        elif head.notice == "draining":
            self.is_draining = True
        elif head.notice == "nodes":
            self.nodes = msgspec.json.decode(body, type=NodesNotice)

    def _end(self, error: Exception) -> None:
        self.is_open = False
        self.error = self.error or error


def announced_nodes(header: Callable[[str], str | None]) -> NodesNotice | None:
    """The announcement in the headers of a plain response."""
    cluster, urls = header("tidings-cluster"), header(NODE_URLS)
    return NodesNotice(cluster, urls.split()) if cluster and urls else None


def is_problem(content: bytes | bytearray) -> bool:
    try:
        msgspec.json.decode(content, type=Problem)
    except ValueError:
        return False
    return True
