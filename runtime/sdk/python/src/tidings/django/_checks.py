"""The system checks, which `manage.py check`, `runserver` and `runservices` run."""

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.core import checks
from django.db import connections, router

from ..errors import PlanError
from ..service import Service
from . import _settings
from ._database import Database
from ._discovery import find_services


def check_setting(**_: object) -> list[Any]:
    if mistakes := list(_settings.mistakes()):
        return [checks.Error(mistake, id="tidings.E001") for mistake in mistakes]
    # The build of an image runs `collectstatic` without the secrets of production.
    return [checks.Warning(reason, id="tidings.W001") for reason in _settings.unusable_values()]


def check_services(**_: object) -> list[Any]:
    if any(_settings.mistakes()):
        return []
    try:
        services = find_services()
    except PlanError as error:
        return [checks.Error(str(error), id="tidings.E002")]
    except ModuleNotFoundError as error:
        if not any(f"{name}.".startswith(f"{error.name}.") for name in _settings.imports()):
            raise
        return [checks.Error(f"TIDINGS['IMPORTS'] is wrong: {error}", id="tidings.E001")]
    return [message for service in services.values() for message in _check_service(service)]


def _check_service(service: Service[Any]) -> Iterator[Any]:
    try:
        service._plan.to_json()
    except PlanError as error:
        yield checks.Error(str(error), id="tidings.E002")
    database = service._plan.database
    if not isinstance(database, Database):
        return
    subject = f"the service {service.name} uses the database {database.using!r}"
    if database.using not in connections:
        yield checks.Error(f"{subject}, which is not in DATABASES", id="tidings.E003")
    elif connections[database.using].vendor != "postgresql":
        yield checks.Warning(
            f"{subject}, which is not PostgreSQL",
            hint="Tests with capture_events work, but runservices rejects this service.",
            id="tidings.W002",
        )
    elif not router.allow_migrate_model(database.using, apps.get_model("tidings.FlushMarker")):
        yield checks.Warning(
            f"{subject}, in which a router forbids the tables of the inbox",
            hint="Let allow_migrate accept the app label 'tidings' for this database.",
            id="tidings.W003",
        )
