"""`DRIVER` chooses how the project connects, and `OVERRIDES` has further settings as Python."""

import os
import sys
from typing import Any

DRIVER = os.getenv("DRIVER", "psycopg")
if DRIVER == "psycopg2":
    # Django prefers psycopg 3 if it can import that.
    sys.modules["psycopg"] = None  # type: ignore[assignment]

_POSTGRES: dict[str, Any] = {
    "ENGINE": "django.db.backends.postgresql",
    "HOST": os.getenv("DATABASE_HOST", "127.0.0.1"),
    "PORT": os.getenv("DATABASE_PORT"),
    "USER": os.getenv("DATABASE_USER", "postgres"),
    "NAME": os.getenv("DATABASE_USER", "postgres"),
    "CONN_MAX_AGE": 0 if DRIVER == "pool" else 600,
    # With one connection for the test and one for all workers, a leak stops the services.
    "OPTIONS": {"pool": {"min_size": 1, "max_size": 2}} if DRIVER == "pool" else {},
}
DATABASES = {
    "default": _POSTGRES | {"TEST": {"NAME": f"test_{DRIVER}"}},
    "other": _POSTGRES | {"TEST": {"NAME": f"other_{DRIVER}"}},
    "lite": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
}
INSTALLED_APPS = ["tidings.django", "django_project"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
ROOT_URLCONF = "django_project.views"
ALLOWED_HOSTS = ["*"]
SECRET_KEY = "for tests"

exec(os.getenv("OVERRIDES", ""))
