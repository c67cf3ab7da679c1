"""A database of the project, as the inbox and the relay need it."""

import os
from itertools import cycle
from urllib.parse import quote, urlencode

from django.db import DEFAULT_DB_ALIAS, connections

from .._postgres import with_django
from .._postgres.connection import Connection
from ..postgres import Postgres

# The options that count even if only a variable or a file of libpq sets them.
_INHERITED_OPTIONS = ("sslmode", "sslrootcert", "sslcert", "sslkey", "sslcrl")
# The URL has these in another form, or they are not libpq's.
_OMITTED_OPTIONS = (
    *("host", "port", "user", "password", "dbname", "passfile", "service"),
    *("autocommit", "prepare_threshold"),
)


class Database(Postgres):
    """Runs each handler in a `transaction.atomic(using)` that commits once per event.

    Example:
        billing = tidings.Service("billing", database=tidings.django.Database())

        @billing.on
        def placed(event: OrderPlaced, cx: tidings.Cx) -> None:
            invoice = Invoice.objects.create(order_id=event.order_id)
            cx.emit(Invoiced(invoice_id=invoice.pk))

    ORM changes, emitted events and the reply commit together. In an `async def` handler, that
    covers methods such as `acreate`, and `sync_to_async`. It does not cover other databases, or
    threads that the handler starts. `cx.db` is the connection.

    A step cannot query this database, because its result would outlive a rollback. Load what the
    step needs before it, and save its result afterwards.

    `transaction.on_commit` hooks run after the commit, at most once. Their errors are logged, and
    do not retry the event. While the database is down, events wait without using attempts.
    """

    def __init__(self, using: str = DEFAULT_DB_ALIAS) -> None:
        self.using = using
        self.is_async = False
        self._open_threads()

    def _serves(self, is_async: bool) -> bool:
        return True

    async def _connect(self) -> Connection:
        return await with_django.connect(self.using, self._threads)


def url_of(alias: str) -> str:
    """The URL for a relay. It asks libpq, which may have read variables and files."""
    db = connections[alias]
    with_django.require_postgres(db)
    db.ensure_connection()
    info = db.connection.info
    user = quote(info.user, safe="")
    password = f":{quote(info.password, safe='')}" if info.password else ""
    used = getattr(info, "dsn_parameters", None) or info.get_parameters()
    configured = db.get_connection_params()
    options = {name: used[name] for name in _INHERITED_OPTIONS if name in used}
    options |= {
        name: configured[name]
        for name in db.settings_dict["OPTIONS"]
        if isinstance(configured.get(name), str | int) and name not in _OMITTED_OPTIONS
    }
    # psycopg 3 gives libpq one host at a time, so the connection does not know the others.
    hosts, ports = (
        str(configured.get(name) or os.getenv(f"PG{name.upper()}") or used.get(name) or "")
        for name in ("host", "port")
    )
    servers = _servers(hosts or info.host, ports or str(info.port))
    url = f"postgresql://{user}{password}@{servers}/{quote(info.dbname, safe='')}"
    return f"{url}?{urlencode(options, quote_via=quote)}" if options else url


def _servers(hosts: str, ports: str) -> str:
    """Joins two lists of libpq. A single port is for all hosts."""
    names = [f"[{host}]" if ":" in host else quote(host, safe="") for host in hosts.split(",")]
    pairs = zip(names, cycle(ports.split(",")))
    return ",".join(f"{name}:{port}" if port else name for name, port in pairs)
