"""While a broadcast service of this process is behind, the other services take no events."""

from time import monotonic


class ReadModels:
    """The broadcast services of one instance. Only its event loop uses them."""

    def __init__(self) -> None:
        self._current_until: dict[str, float] = {}

    def set_behind(self, service: str) -> None:
        self._current_until[service] = 0.0

    def set_current(self, service: str, until: float) -> None:
        """A node has said that it has caught up. That holds until the next answer is overdue."""
        self._current_until[service] = until

    def first_behind(self) -> str | None:
        if not self._current_until:
            return None
        now = monotonic()
        return next(
            (service for service, until in self._current_until.items() if until < now), None
        )
