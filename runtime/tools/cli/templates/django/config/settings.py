"""Development settings. Production needs its own key, hosts and database, and no DEBUG."""

import os

DEBUG = True
SECRET_KEY = "only for development"
ROOT_URLCONF = "config.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

INSTALLED_APPS = ["tidings.django", "orders"]

# `tidings up` starts this database, with a socket in /tmp that only your account can use.
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": os.getenv("DATABASE_HOST", "/tmp"),
        "PORT": os.getenv("DATABASE_PORT", "7432"),
        "USER": "app",
        "NAME": "app",
    }
}

# SERVER and TOKEN come from TIDINGS_CLIENT__SERVER and TIDINGS_CLIENT__TOKEN, unless you add them.
TIDINGS = {"PROGRAM": "my-service"}
