"""A Django project in one file: a site for gunicorn, and a service under Django's reloader."""

import asyncio
import os
import time
from pathlib import Path
from typing import Any

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, connections, models
from django.http import HttpResponse
from django.urls import path
from django.utils import autoreload
from support import ONCE, Add, Done, Job

import tidings

WORKERS = 4


def database(name: str, max_age: int) -> dict[str, object]:
    return {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "127.0.0.1",
        "PORT": os.environ["DATABASE_PORT"],
        "USER": "postgres",
        "NAME": "postgres",
        "CONN_MAX_AGE": max_age,
        "CONN_HEALTH_CHECKS": True,
        "OPTIONS": {"application_name": name},
    }


settings.configure(
    DATABASES={"default": database("lasting", 600), "brief": database("brief", 0)},
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    SECRET_KEY="for tests",
)
django.setup()


class Note(models.Model):  # type: ignore[misc]
    text = models.TextField()

    class Meta:
        app_label = "site"
        db_table = "notes"


client = tidings.Client()
async_client = tidings.AsyncClient()


def publish(_request: object, text: str) -> Any:
    client.publish(Done(text=text))
    return HttpResponse(Note.objects.create(text=text).text)


async def publish_async(_request: object, text: str) -> Any:
    """Under WSGI, each call has a new event loop."""
    await async_client.publish(Done(text=text))
    return HttpResponse((await Note.objects.acreate(text=text)).text)


def only_publish(_request: object, text: str) -> Any:
    client.publish(Done(text=text))
    return HttpResponse(text)


urlpatterns = [
    path("sync/<text>", publish),
    path("async/<text>", publish_async),
    path("only/<text>", only_publish),
]


def site() -> Any:
    """With `--preload`, this runs before the fork, and before gevent patches anything."""
    client.publish(Done(text="start"))
    return get_wsgi_application()


service = tidings.Service("notes", workers=WORKERS, retry=ONCE, timeout=60)


def query(sql: str, *parameters: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return cursor.fetchone()[0]


@service.around
async def choose_tenant(cx: tidings.Cx, call_next: tidings.Next) -> None:
    """The handler sees this setting only if it has the same connection."""
    await sync_to_async(query)("select set_config('site.tenant', %s, false)", cx.key)
    await call_next()


def check_tenant(key: str) -> None:
    assert query("select current_setting('site.tenant')") == key
    connections["brief"].ensure_connection()


@service.on
def write(job: Job) -> None:
    check_tenant(job.key)
    Note.objects.create(text=job.key)
    if job.action == "own loop":
        asyncio.run(Note.objects.acount())
    while job.action == "hold" and Path("hold").exists():
        time.sleep(0.01)


@service.on
async def write_async(add: Add) -> int:
    await sync_to_async(check_tenant)(add.key)
    await Note.objects.acreate(text=add.key)
    return add.by


@service.on_any("hurried", timeout=0.5)
def hurried(_: tidings.AnyEvent) -> None:
    Note.objects.count()


@service.task
async def watch() -> None:
    while True:
        Path("postgres").write_text(str(await sync_to_async(query)("select pg_backend_pid()")))
        await asyncio.sleep(0.1)


if __name__ == "__main__":
    autoreload.run_with_reloader(tidings.run, service)
