"""Connection settings: where the nodes are, and how this program identifies itself."""

import logging
import math
import os
import re
import ssl
import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from importlib.metadata import version
from pathlib import Path
from time import monotonic
from typing import Generic, Literal, TypedDict, TypeVar, Unpack
from urllib.parse import urlsplit

from ._rotation import Rotation

log = logging.getLogger("tidings")

VERSION = version("tidings")

_SERVER_DEFAULT = "http://127.0.0.1:7270"
# A file with a secret or with authorities is read again after so many seconds.
_REREAD_AFTER = 1.0
_DRAIN_TIMEOUT_DEFAULT = 10.0
_SECONDS_OF_UNITS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_DURATION_PART = r"(\d+(?:\.\d+)?) ?(ms|[smhdw]) *"

_SECRET_PREFIX = "tidings:"
# For a test node, which ignores it. It keeps the client from sending another cluster's credential.
TEST_TOKEN = "test"

_Value = TypeVar("_Value")


class Settings(TypedDict, total=False):
    """Connection settings for clients and instances, passed as keyword arguments.

    Attributes:
        server: Node URLs, as a list or a comma-separated string. The default is
            `TIDINGS_CLIENT__SERVER`, or else `http://127.0.0.1:7270`. A client that uses a node's
            own address also learns the other nodes' URLs.
        token: A credential's secret. The default is `TIDINGS_CLIENT__TOKEN`, `TIDINGS_CREDENTIAL`,
            or the content of `TIDINGS_CREDENTIAL_FILE`. An empty one raises `ValueError`.
        ca_file: A PEM file with the CA certificates for HTTPS. The default is
            `TIDINGS_CLIENT__CA_FILE`, or else the system's trust store.
        program: The name that operators see. The default is the name of the main script.
        transport: With `auto`, requests share a WebSocket, unless a proxy blocks it. With `http`,
            each is a plain HTTP request. The default is `TIDINGS_CLIENT__TRANSPORT`, or else
            `auto`.

    Both files may be replaced while the program runs.
    """

    server: str | Sequence[str]
    token: str
    ca_file: str | Path
    program: str
    transport: Literal["auto", "http"]


@dataclass(frozen=True)
class Access:
    """What a connection is opened with. A change of the secret or the authorities makes another."""

    user_agent: str
    token: str | None = field(repr=False)
    # `None` stands for the authorities of the system.
    authorities: ssl.SSLContext | None
    cluster: str | None = None

    @cached_property
    def headers(self) -> dict[str, str]:
        """The headers of an upgrade, and of each plain request."""
        secret = {"authorization": f"Bearer {self.token}"} if self.token else {}
        cluster = {"tidings-cluster": self.cluster} if self.cluster else {}
        return {"user-agent": self.user_agent, **secret, **cluster}

    @property
    def credential(self) -> str | None:
        """The name in a credential's secret. The cluster's token has none."""
        if self.token and self.token.startswith(_SECRET_PREFIX) and self.token.count(":") == 2:
            return self.token.split(":")[1]
        return None

    @cached_property
    def tls(self) -> ssl.SSLContext:
        """The context for HTTPS."""
        return self.authorities or ssl.create_default_context()


class Nodes(Rotation):
    """The nodes of a cluster, and what it takes to connect to them."""

    def __init__(self, **settings: Unpack[Settings]) -> None:
        if unknown := settings.keys() - Settings.__optional_keys__:
            raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
        server = settings.get("server", os.getenv("TIDINGS_CLIENT__SERVER") or _SERVER_DEFAULT)
        super().__init__(_parse_urls(server))
        self.program = settings.get("program") or program_name()
        product = re.sub(r"[^A-Za-z0-9._-]", "-", self.program)[:64]
        token = _token_of(settings)
        self._token_file = _token_file_of_environment() if token is None else None
        ca_file = settings.get("ca_file", os.getenv("TIDINGS_CLIENT__CA_FILE"))
        self._ca_file = _RotatedFile(ca_file, _load_authorities) if ca_file else None
        self._access = Access(f"{product} tidings-python/{VERSION}", token, None)
        transport = settings.get("transport") or os.getenv("TIDINGS_CLIENT__TRANSPORT") or "auto"
        if transport not in ("auto", "http"):
            raise ValueError(f"the transport is {transport!r}, but it must be 'auto' or 'http'")
        # The time until which a URL gets plain HTTP instead of a socket.
        self.http_until: dict[str, float] = defaultdict(
            lambda: math.inf if transport == "http" else -math.inf
        )
        self._announced_access = self._access, self._access

    def access(self, max_age: float = _REREAD_AFTER) -> Access:
        """The same object until a file changes. The files were read at most `max_age` ago."""
        access = self._access
        token = self._token_file.value(max_age) if self._token_file else access.token
        authorities = self._ca_file.value(max_age) if self._ca_file else None
        if token != access.token or authorities is not access.authorities:
            self._access = access = Access(access.user_agent, token, authorities)
        return access

    def access_to(self, url: str, access: Access) -> Access:
        """Names the cluster at an announced URL, so that another cluster there rejects requests."""
        if not (cluster := self.cluster_at(url)):
            return access
        original, named = self._announced_access
        if original is not access or named.cluster != cluster:
            named = replace(access, cluster=cluster)
            self._announced_access = access, named
        return named


class _RotatedFile(Generic[_Value]):
    """The value of a file that may be replaced. An empty or broken file keeps the last value."""

    def __init__(self, path: str | Path, load: Callable[[Path], _Value]) -> None:
        self._path = Path(path).absolute()
        self._load = load
        self._content = self._path.read_bytes()
        self._value = load(self._path)
        self._read_at = monotonic()
        self._is_broken = False

    def value(self, max_age: float) -> _Value:
        if monotonic() - self._read_at >= max_age:
            self._read_at = monotonic()
            self._reread()
        return self._value

    def _reread(self) -> None:
        try:
            content = self._path.read_bytes()
            if content.strip() and content != self._content:
                self._value = self._load(self._path)
                self._content = content
            self._is_broken = False
        except (OSError, ValueError) as error:
            if not self._is_broken:
                log.warning("keeping the previous content of %s: %s", self._path, error)
            self._is_broken = True


def program_name() -> str:
    """The name of the main script or package."""
    script = Path(sys.argv[0]).absolute()
    if not script.is_file():
        return "python"
    return script.parent.name if script.stem in ("__main__", "main") else script.stem


def drain_timeout_of_environment() -> float:
    """The seconds of the setting that all languages and the nodes share, such as `1h 30m`."""
    text = os.getenv("TIDINGS_NODE__DRAIN_TIMEOUT", "").strip()
    if not text:
        return _DRAIN_TIMEOUT_DEFAULT
    if not re.fullmatch(f"(?:{_DURATION_PART})+", text):
        raise ValueError(
            f"TIDINGS_NODE__DRAIN_TIMEOUT is {text!r}, but it must be a duration such as 30s or 20m"
        )
    return sum(float(n) * _SECONDS_OF_UNITS[unit] for n, unit in re.findall(_DURATION_PART, text))


def http_port_or_default(port: int | None) -> int | None:
    """The port for probes and metrics, if there is one. Raises `ValueError` for an invalid port."""
    text = os.getenv("TIDINGS_HTTP__PORT", "") if port is None else str(port)
    if text and not (text.isdecimal() and int(text) <= 65_535):
        raise ValueError(f"http_port or TIDINGS_HTTP__PORT is {text!r}, but must be 0 to 65535")
    return int(text) if text else None


def _parse_urls(server: str | Sequence[str]) -> list[str]:
    listed = server.split(",") if isinstance(server, str) else server
    urls = list(dict.fromkeys(url.strip().rstrip("/") for url in listed))
    # URLs appear in errors and logs, so they must have no part that could hold a secret.
    if any(mark in url for url in urls for mark in "@?#"):
        raise ValueError(
            "the server's URL must have no user, password, query or fragment; "
            "pass a secret as the token"
        )
    parts = [urlsplit(url) for url in urls]
    if not urls or not all(url.scheme in ("http", "https") and url.hostname for url in parts):
        raise ValueError(f"the server is {server!r}, but it must be URLs such as {_SERVER_DEFAULT}")
    return urls


def _token_of(settings: Settings) -> str | None:
    if "token" in settings:
        token = settings["token"]
        return None if token is None else _checked_token(token, "the token")
    for name in ("TIDINGS_CLIENT__TOKEN", "TIDINGS_CREDENTIAL"):
        if name in os.environ:
            return _checked_token(os.environ[name], name)
    return None


def _token_file_of_environment() -> _RotatedFile[str] | None:
    path = os.getenv("TIDINGS_CREDENTIAL_FILE")
    if path is None:
        return None
    # An error about the file would print its name.
    if not path.strip() or path.startswith(_SECRET_PREFIX):
        found = "a secret" if path.strip() else "empty"
        raise ValueError(f"TIDINGS_CREDENTIAL_FILE is {found}, but it must be a path")
    return _RotatedFile(path, _load_token)


def _load_token(path: Path) -> str:
    # A `UnicodeDecodeError` would carry the file's content.
    text = path.read_text("utf-8", "replace")
    if "\0" in text:
        raise ValueError(f"the file {path} is not UTF-8, and may be UTF-16; save it as UTF-8")
    return _checked_token(text, f"the file {path}")


def _checked_token(text: str, source: str) -> str:
    """The errors of HTTP libraries quote an invalid header, so none may get that far."""
    token = text.removeprefix("\N{BYTE ORDER MARK}").strip()
    if not token:
        raise ValueError(f"{source} is empty; give it a secret, or leave it out if you need none")
    if not re.fullmatch("[ -~]+", token):
        raise ValueError(f"{source} must contain only the secret: one line of ASCII text")
    return token


def _load_authorities(path: Path) -> ssl.SSLContext:
    try:
        return ssl.create_default_context(cafile=path)
    except ssl.SSLError as error:
        raise ValueError(
            f"the file {path} has no certificate; save it in the PEM format, as UTF-8"
        ) from error
