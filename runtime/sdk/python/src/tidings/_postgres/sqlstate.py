"""Sorts the errors of PostgreSQL by their codes, which are the same with all drivers."""

from ..failure import causes, describe
from .connection import packages_of

NO_TRANSACTION = ("25P01",)
# A statement has failed earlier in the transaction.
ABORTED = ("25P02",)
# A serialization failure, and a deadlock.
CONFLICT = ("40001", "40P01")
# A broken connection, a full disk, too many connections, and a shutdown.
OUTAGE = ("080", "53100", "53300", "57P")
# A missing table, function, primary key, schema or privilege.
NOT_SET_UP = ("42P01", "42883", "42P10", "3F000", "42501")
# The classes of invalid values and exceeded limits.
BAD_VALUE = ("22", "54")


def has(error: BaseException, codes: tuple[str, ...]) -> bool:
    return any(_code_of(cause).startswith(codes) for cause in causes(error))


def explain(error: BaseException) -> str:
    """The cause of an error in a statement of the library, without that statement."""
    cause = describe(getattr(error, "orig", None) or error).splitlines()[0]
    if not has(error, NOT_SET_UP):
        return cause
    if "django" in packages_of(error):
        return (
            f'{cause}; add "tidings.django" to INSTALLED_APPS, and run `manage.py migrate` for '
            "this database; `tidings bridge outbox-sql` prints the grants for other roles"
        )
    return f"{cause}; `tidings bridge outbox-sql` prints the tables and the grants"


def _code_of(error: BaseException) -> str:
    # The second name is that of psycopg2.
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", ""))
