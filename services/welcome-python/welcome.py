"""A service in Python that greets every new user. docs/start/python.md explains how to run it."""

import tidings


class SignedUp(tidings.Event, topic="users", type="user.signed_up.v1", key="user_id"):
    user_id: str
    email: str


welcome = tidings.Service("welcome-py")


@welcome.on
async def signed_up(user: SignedUp) -> None:
    print(f"welcome {user.email}", flush=True)


if __name__ == "__main__":
    tidings.run(welcome)
