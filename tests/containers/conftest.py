from collections.abc import Iterator

import pytest
from container_tools import run


def remove_everything() -> None:
    for container in run("podman", "ps", "--all", "--quiet").split():
        run("podman", "rm", "--force", "--time=0", "--depend", "--ignore", container)
    run("podman", "volume", "rm", "--all", "--force")
    run("podman", "network", "prune", "--force")


@pytest.fixture
def podman() -> Iterator[None]:
    """Podman without containers. It prints the logs of a test's containers, which pytest shows after a failure."""
    remove_everything()
    yield
    for name in run("podman", "ps", "--all", "--format={{.Names}}").split():
        print(f"== {name}\n{run('sh', '-c', f'podman logs --tail=30 {name} 2>&1')}")
    remove_everything()
