"""The app's configuration, which Django discovers automatically."""

from django.apps import AppConfig
from django.core import checks

from ._checks import check_services, check_setting


class TidingsConfig(AppConfig):
    """Routers and `manage.py migrate` know the app by the label `tidings`."""

    name = "tidings.django"
    label = "tidings"
    verbose_name = "tidings"

    def ready(self) -> None:
        """Registers the system checks."""
        checks.register(check_setting, "tidings")
        checks.register(check_services, "tidings")
