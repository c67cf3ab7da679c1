"""A database of the project, as the inbox and the relay need it."""

from urllib.parse import quote, urlencode

from django.db import DEFAULT_DB_ALIAS, connections

from .._postgres import with_django
from .._postgres.connection import Connection
from ..postgres import Postgres

# The relay knows these options of libpq.
_TLS_OPTIONS = ("sslmode", "sslrootcert", "sslcert", "sslkey")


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
    host = f"[{info.host}]" if ":" in info.host else quote(info.host, safe="")
    options = getattr(info, "dsn_parameters", None) or info.get_parameters()
    query = urlencode({it: options[it] for it in _TLS_OPTIONS if it in options}, quote_via=quote)
    url = f"postgresql://{user}{password}@{host}:{info.port}/{quote(info.dbname, safe='')}"
    return f"{url}?{query}" if query else url
