"""Lets the inbox tell apart events that share an ID."""

from importlib import import_module
from pathlib import Path

from django.db import migrations

# An import statement cannot name a module that starts with a digit.
RunOnPostgres = import_module("tidings.django.migrations.0001_initial").RunOnPostgres

_REVERSE = "drop function tidings.claim; alter table tidings.inbox drop column digest;"


class Migration(migrations.Migration):
    """Existing rows keep matching every event with their ID."""

    dependencies = (("tidings", "0002_emit"),)
    operations = (RunOnPostgres(Path(__file__).with_suffix(".sql").read_text(), _REVERSE),)
