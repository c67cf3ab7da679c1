"""Settings for `manage.py test`. To test on PostgreSQL, add `--settings config.settings`."""

from .settings import *  # noqa: F403

DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
# Services with a database need PostgreSQL, but `capture_events` does not.
SILENCED_SYSTEM_CHECKS = ["tidings.W002"]
