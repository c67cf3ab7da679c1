"""`manage.py runservices`: runs an instance with the services of the project."""

from argparse import SUPPRESS
from functools import partial
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError
from django.db import connections

from ...._postgres.with_django import require_postgres
from ....errors import TidingsError
from ....instance import _default_logging, run, serve
from ....service import Service
from ... import Database, _reload, _settings, find_services


class Command(BaseCommand):
    """Exits with 0 after SIGTERM or Ctrl-C, and with 1 if a service cannot run."""

    help = "Run the installed apps' services until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: Any) -> None:
        """The options are spelled as those of `runserver`."""
        add = parser.add_argument
        add("names", nargs="*", metavar="service", help="Run only these services.")
        add("--list", action="store_true", help="Print the services and their events, and exit.")
        flag = partial(add, dest="reload", default=SUPPRESS)
        flag("--reload", action="store_true", help="Restart on changes (default with DEBUG).")
        flag("--noreload", action="store_false", help="Do not restart on changes.")

    def handle(self, names: list[str], **options: Any) -> None:
        """Returns once the running handlers have finished."""
        try:
            services = _choose(names)
            if options["list"]:
                self.stdout.write("\n".join(map(_describe, services)))
            else:
                # Only a command line can be started again.
                reloads = options.get("reload", settings.DEBUG) and self._called_from_command_line
                _run(services, reloads)
        except (TidingsError, OSError, ValueError) as error:
            raise CommandError(str(error)) from error


def _choose(names: list[str]) -> list[Service[Any]]:
    services = find_services()
    if not services:
        raise CommandError(
            "no service was found; define a tidings.Service in the `handlers` module of an "
            "installed app, or name its module in TIDINGS['IMPORTS']"
        )
    if unknown := set(names) - services.keys():
        raise CommandError(
            f"no service is named {min(unknown)}; choose from: {', '.join(services)}"
        )
    return [service for name, service in services.items() if name in names or not names]


def _describe(service: Service[Any]) -> str:
    events = (f"  {it.topic}  {it.event_type or '(all types)'}" for it in service._plan.handlers)
    return "\n".join([service.name, *events])


def _run(services: list[Service[Any]], reloads: bool) -> None:
    for service in services:
        if isinstance(database := service._plan.database, Database):
            require_postgres(connections[database.using])
    # The checks and the imports may have connected, but this thread never uses the database again.
    connections.close_all()
    if reloads:
        with _default_logging():
            _reload.run(partial(serve, *services, **_settings.of_instance()))
    else:
        run(*services, **_settings.of_instance())
