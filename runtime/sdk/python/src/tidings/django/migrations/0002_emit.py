"""Adds the function through which inbox handlers emit events."""

from importlib import import_module
from pathlib import Path

from django.db import migrations

# An import statement cannot name a module that starts with a digit.
RunOnPostgres = import_module("tidings.django.migrations.0001_initial").RunOnPostgres


class Migration(migrations.Migration):
    """If the database already has the function, replacing it keeps its owner and grants."""

    dependencies = (("tidings", "0001_initial"),)
    operations = (
        RunOnPostgres(
            Path(__file__).with_suffix(".sql").read_text(), "drop function tidings.emit(json);"
        ),
    )
