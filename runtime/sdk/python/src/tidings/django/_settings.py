"""Reads the setting `TIDINGS`, whose keys are the arguments of clients and instances."""

from collections.abc import Iterator, Mapping
from datetime import timedelta
from difflib import get_close_matches
from os import PathLike
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from ..instance import InstanceSettings
from ..settings import Nodes, Settings

_OF_NODES = Settings.__optional_keys__
_OF_CLIENT = _OF_NODES | {"timeout"}
_OF_INSTANCE = InstanceSettings.__optional_keys__
_KEYS = sorted(name.upper() for name in {*_OF_CLIENT, *_OF_INSTANCE, "imports"})


def of_client() -> dict[str, Any]:
    return _read(_OF_CLIENT)


def of_instance() -> dict[str, Any]:
    return _read(_OF_INSTANCE)


def imports() -> list[str]:
    return list(_read(frozenset(["imports"])).get("imports", ()))


def mistakes() -> Iterator[str]:
    """Describes each mistake. It never quotes a value, which may be a secret."""
    given = getattr(settings, "TIDINGS", {})
    if not isinstance(given, Mapping):
        yield f"TIDINGS must be a dict, but is a {type(given).__name__}"
        return
    for key, value in given.items():
        if key not in _KEYS:
            similar = get_close_matches(str(key).upper(), _KEYS, n=1)
            hint = f"did you mean {similar[0]!r}?" if similar else f"it has {', '.join(_KEYS)}"
            yield f"TIDINGS has no key {key!r}; {hint}"
        elif value is not None and (expected := _unmet_expectation(key, value)):
            yield f"TIDINGS[{key!r}] must be {expected}"


def unusable_values() -> Iterator[str]:
    """Tries the URLs and the files, including those of the environment variables."""
    try:
        Nodes(**_read(_OF_NODES))
    except (OSError, ValueError) as error:
        yield f"TIDINGS or a TIDINGS_* variable is invalid: {error}"


def _read(names: frozenset[str]) -> dict[str, Any]:
    """`None`, as from `os.getenv`, stands for the default."""
    # A web server runs no system checks.
    if mistake := next(mistakes(), None):
        raise ImproperlyConfigured(mistake)
    given = getattr(settings, "TIDINGS", {})
    values = {key.lower(): value for key, value in given.items() if value is not None}
    # The main script would be `manage` or `gunicorn` in every project.
    if module := getattr(settings, "SETTINGS_MODULE", None):
        values.setdefault("program", module.partition(".")[0])
    return {name: value for name, value in values.items() if name in names}


def _unmet_expectation(key: str, value: object) -> str | None:
    is_list = isinstance(value, list | tuple) and all(isinstance(it, str) for it in value)
    match key:
        case "TIMEOUT" | "DRAIN_TIMEOUT":
            seconds = value.total_seconds() if isinstance(value, timedelta) else value
            is_valid = isinstance(seconds, int | float) and seconds >= 0
            return None if is_valid else "a number of seconds or a timedelta, and not negative"
        case "IMPORTS":
            return None if is_list else "a list of module names"
        case "SERVER":
            return None if is_list or isinstance(value, str) else "a URL, or a list of URLs"
        case "CA_FILE":
            return None if isinstance(value, str | PathLike) else "a path"
        case _:
            return None if isinstance(value, str) else "a string"
