"""Where the nodes are, and how this program introduces itself to them."""

import os
import random
import re
import ssl
import sys
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path
from typing import TypedDict, Unpack
from urllib.parse import urlsplit

VERSION = version("tidings")

_SERVER_DEFAULT = "http://127.0.0.1:7270"


class Settings(TypedDict, total=False):
    """The keyword arguments with which clients and instances connect.

    Attributes:
        server: The URLs of the nodes, as a list or with commas. The default is
            `TIDINGS_CLIENT__SERVER`, or else `http://127.0.0.1:7270`.
        token: The secret of a credential. The default is `TIDINGS_CLIENT__TOKEN`,
            `TIDINGS_CREDENTIAL`, or the content of `TIDINGS_CREDENTIAL_FILE`.
        ca_file: The authorities for HTTPS in a PEM file. The default is
            `TIDINGS_CLIENT__CA_FILE`, or else the authorities of the system.
        program: The name that operators see. The default is the name of the main script.
    """

    server: str | Sequence[str]
    token: str
    ca_file: str | Path
    program: str


class Nodes:
    """The nodes of a cluster. All requests go to `current` until that node fails."""

    def __init__(self, **settings: Unpack[Settings]) -> None:
        if unknown := settings.keys() - Settings.__optional_keys__:
            raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
        server = settings.get("server", os.getenv("TIDINGS_CLIENT__SERVER") or _SERVER_DEFAULT)
        self.urls = _parse_urls(server)
        self.current = random.choice(self.urls)
        self.program = settings.get("program") or program_name()
        product = re.sub(r"[^A-Za-z0-9._-]", "-", self.program)[:64]
        self.headers = {"user-agent": f"{product} tidings-python/{VERSION}"}
        if token := settings["token"] if "token" in settings else _token_of_environment():
            self.headers["authorization"] = f"Bearer {token.strip()}"
        ca_file = settings.get("ca_file", os.getenv("TIDINGS_CLIENT__CA_FILE"))
        self.tls = ssl.create_default_context(cafile=ca_file) if ca_file else None

    def leave(self, url: str) -> None:
        """Moves on to the next node, unless another request has done that already."""
        if self.current == url:
            self.current = self.urls[(self.urls.index(url) + 1) % len(self.urls)]


def program_name() -> str:
    """The name of the main script or package."""
    script = Path(sys.argv[0]).absolute()
    if not script.is_file():
        return "python"
    return script.parent.name if script.stem in ("__main__", "main") else script.stem


def _parse_urls(server: str | Sequence[str]) -> list[str]:
    listed = server.split(",") if isinstance(server, str) else server
    urls = list(dict.fromkeys(url.strip().rstrip("/") for url in listed))
    parts = [urlsplit(url) for url in urls]
    if not urls or not all(url.scheme in ("http", "https") and url.hostname for url in parts):
        raise ValueError(f"the server is {server!r}, but it must be URLs such as {_SERVER_DEFAULT}")
    return urls


def _token_of_environment() -> str | None:
    if token := os.getenv("TIDINGS_CLIENT__TOKEN") or os.getenv("TIDINGS_CREDENTIAL"):
        return token
    file = os.getenv("TIDINGS_CREDENTIAL_FILE")
    return Path(file).read_text() if file else None
