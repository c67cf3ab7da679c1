"""`manage.py outboxurl`: tells the nodes how to reach the outbox."""

from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import DEFAULT_DB_ALIAS, OperationalError, connections

from ....errors import TransactionError
from ..._database import url_of


class Command(BaseCommand):
    """Prints nothing but the URL, which suits a variable or a `url_file`."""

    help = "Print a database's URL, including its password, for a node's [outbox.NAME] setting."
    requires_system_checks = ()

    def add_arguments(self, parser: Any) -> None:
        """The option is spelled as that of `migrate`."""
        parser.add_argument(
            "--database",
            default=DEFAULT_DB_ALIAS,
            choices=tuple(connections),
            help='The database with the outbox. The default is "default".',
        )

    def handle(self, database: str, **_: Any) -> str:
        """Connects once, so the URL is known to work from this machine."""
        try:
            return url_of(database)
        except (TransactionError, OperationalError) as error:
            raise CommandError(str(error)) from error
