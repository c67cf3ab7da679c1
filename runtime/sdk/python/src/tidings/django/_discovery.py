"""Finds the services of a project."""

from importlib import import_module
from types import ModuleType
from typing import Any

from django.apps import apps
from django.utils.module_loading import module_has_submodule

from ..errors import PlanError
from ..service import Service
from . import _settings

_MODULE = "handlers"


def find_services() -> dict[str, Service[Any]]:
    """The services of the project by their names.

    It imports the module `handlers` of each installed app, and the modules in `TIDINGS["IMPORTS"]`.
    A service counts if it is a global of such a module, or of a module that is itself such a
    global. So several apps can add handlers to one service.

    Raises `PlanError` if two services have the same name.
    """
    configs = [it for it in apps.get_app_configs() if module_has_submodule(it.module, _MODULE)]
    names = [f"{config.name}.{_MODULE}" for config in configs] + _settings.imports()
    modules = [import_module(name) for name in names]
    modules += [inner for module in modules for inner in _globals(module, ModuleType)]
    services: dict[str, Service[Any]] = {}
    for module in modules:
        for service in _globals(module, Service):
            if services.setdefault(service.name, service) is not service:
                raise PlanError(
                    f"two services are named {service.name}, one of them in "
                    f"{module.__name__}; define it once, and import it in the other module"
                )
    return dict(sorted(services.items()))


def _globals(module: ModuleType, wanted: type) -> list[Any]:
    # `isinstance` would evaluate the lazy objects of Django.
    return [value for value in list(vars(module).values()) if issubclass(type(value), wanted)]
