"""A database that any release has set up ends up like a new one, with its rows and grants."""

import hashlib
import os
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
import sqlalchemy
from databases import ROOT, Server, serving

import tidings

TESTS = Path(__file__).parent
MIGRATIONS = Path(tidings.__file__).parent / "django/migrations"
SCHEMA = ROOT / "runtime/sdk/tidings/src/postgres/schema.sql"

# Django never runs a migration twice, so an edit would miss every existing database.
FROZEN = {
    "0001_initial.py": "02cab1f52fd5991b",
    "0001_initial.sql": "b1f43c67a4314e94",
    "0002_emit.py": "fa3b07f4fbc39aee",
    "0002_emit.sql": "fb2ca7926e862730",
    "0003_claim.py": "2a99981332ec961c",
    "0003_claim.sql": "2589450f8d0a8e82",
}

# What each release's schema, and its `0001_initial`, had in addition to today's `0001_initial`.
ADDITIONS = {"c044f262": "", "8eb49ed49": (TESTS / "emit_of_8eb49ed49.sql").read_text()}

GRANTS = """
grant usage on schema tidings to service;
grant insert on tidings.outbox to service;
grant select, insert, update on tidings.inbox to service;
grant select on tidings.relay to service;
"""
ROWS = """
insert into tidings.outbox (topic, type, data) values ('orders', 'placed.v1', '1');
insert into tidings.outbox_log select 1, 100, null, * from tidings.outbox;
insert into tidings.relay (name) values ('shop');
insert into tidings.inbox values ('shop', 'orders', 'web', '7');
"""
EMIT = """select tidings.emit('{
    "service": "shop",
    "cause": {"consumer_group": "shop", "topic": "orders", "source": "", "id": "7", "headers": []},
    "events": [{"topic": "totals", "type": "changed.v1", "data": "2", "headers": []}]
}')"""


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with serving("postgres") as server:
        server.run("create role app login; create role service login")
        yield server


class Database:
    """An empty database, whose owner is no superuser."""

    def __init__(self, server: Server) -> None:
        self.name, self.port = f"db_{uuid.uuid4().hex}", server.port
        server.run(f"create database {self.name} owner app")

    def url(self, role: str = "app") -> str:
        return f"postgresql://{role}@127.0.0.1:{self.port}/{self.name}"

    def run(self, sql: str, role: str = "app") -> list[tuple[Any, ...]]:
        with psycopg.connect(self.url(role)) as session:
            cursor = session.execute(sql)
            return cursor.fetchall() if cursor.description else []

    def migrate(self, *target: str) -> None:
        variables = {
            "PYTHONPATH": os.pathsep.join([str(MIGRATIONS.parents[2]), str(TESTS)]),
            "DATABASE_PORT": self.port,
            "DATABASE_USER": "app",
            "OVERRIDES": f"DATABASES['default']['NAME'] = '{self.name}'",
        }
        command = [sys.executable, "-m", "django_project", "migrate", "tidings", *target]
        subprocess.run(command, env=os.environ | variables, check=True, timeout=300)

    def dump(self, *flags: str) -> list[str]:
        command = ["pg_dump", "--schema=tidings", *flags, self.url()]
        lines = subprocess.check_output(command, text=True).splitlines()
        # These lines hold a random key.
        return [line for line in lines if not line.startswith(("\\restrict", "\\unrestrict"))]

    def rows(self) -> list[list[tuple[Any, ...]]]:
        """Everything that a release has stored, without the columns that were added since."""
        inbox = "select consumer_group, topic, source, id, handled_at, reply from tidings.inbox"
        tables = [f"table tidings.{name}" for name in ("outbox", "outbox_log", "relay")]
        return [self.run(sql) for sql in (inbox, *tables, "table tidings.outbox_seq_seq")]

    def claim(
        self, id: str, type: str = "placed.v1", key: str = "ada", is_emitted: bool = False
    ) -> tuple[Any, ...]:
        arguments = f"'shop', 'orders', 'web', '{id}', '{type}', '{key}', {is_emitted}"
        return self.run(f"select * from tidings.claim({arguments})", role="service")[0]

    def assert_a_service_can_claim_and_emit(self) -> None:
        assert self.claim("7") == self.claim("7", "paid.v1") == (False, "web"), "an old row"
        assert self.run(EMIT, role="service") == [(None,)]
        assert self.run("select data from tidings.outbox where topic = 'totals'") == [(2,)]


def outbox_sql() -> str:
    binary = os.getenv("TIDINGS_BIN", "tidings")
    command = [binary, "bridge", "outbox-sql", "--service-role=service"]
    return subprocess.check_output(command, text=True)


def test_no_migration_has_changed() -> None:
    found = {
        file.name: hashlib.sha256(file.read_bytes()).hexdigest()[:16]
        for file in MIGRATIONS.glob("[0-9]*")
    }
    assert found == FROZEN, "never edit a released migration; add a new one, and list it in FROZEN"


def test_the_migrations_create_the_schema_of_the_other_languages(server: Server) -> None:
    migrated, expected = Database(server), Database(server)
    migrated.migrate()
    migrated.run("drop function tidings.flush cascade")
    expected.run(SCHEMA.read_text())
    assert migrated.dump() == expected.dump(), "a change in schema.sql needs a new migration"


@pytest.mark.parametrize("release", ADDITIONS)
def test_migrate_upgrades_the_database_of_a_release(release: str, server: Server) -> None:
    old, new = Database(server), Database(server)
    old.migrate("0001")
    old.run(ADDITIONS[release] + GRANTS + ROWS)
    new.migrate()
    new.run(GRANTS)
    if ADDITIONS[release]:
        for database in (old, new):
            database.run("grant execute on function tidings.emit to service")
    rows = old.rows()

    old.migrate()
    assert old.dump("--schema-only") == new.dump("--schema-only")
    assert old.rows() == rows
    old.assert_a_service_can_claim_and_emit()


def test_the_compared_rows_show_any_change_to_a_releases_data(server: Server) -> None:
    database = Database(server)
    database.run((MIGRATIONS / "0001_initial.sql").read_text() + ROWS)
    relations = """select relname from pg_class
        where relnamespace = 'tidings'::regnamespace and relkind in ('r', 'S')"""
    assert len(database.rows()) == len(database.run(relations))
    assert database.rows()[0] == database.run("table tidings.inbox")
    for damage in [
        "update tidings.inbox set reply = '1'",
        "delete from tidings.inbox",
        "update tidings.outbox set data = '2'",
        "delete from tidings.outbox_log",
        "update tidings.relay set deleted_through = 1",
        "select nextval('tidings.outbox_seq_seq')",
    ]:
        rows = database.rows()
        database.run(damage)
        assert database.rows() != rows, damage


def test_the_migrations_can_be_reversed(server: Server) -> None:
    database = Database(server)
    database.migrate()
    database.migrate("zero")
    assert not [line for line in database.dump() if line.startswith(("CREATE TA", "CREATE FU"))]


@pytest.mark.parametrize("release", ADDITIONS)
def test_outbox_sql_upgrades_the_database_of_a_release(release: str, server: Server) -> None:
    old, new = Database(server), Database(server)
    for database in (old, new):
        database.run("alter default privileges revoke execute on functions from public")
    old.run((MIGRATIONS / "0001_initial.sql").read_text() + ADDITIONS[release] + GRANTS + ROWS)
    new.run(outbox_sql())
    rows = old.rows()

    old.run(outbox_sql())
    assert old.dump("--schema-only") == new.dump("--schema-only")
    assert old.rows() == rows
    old.assert_a_service_can_claim_and_emit()


def test_a_claim_tells_apart_events_that_share_an_id(server: Server) -> None:
    database = Database(server)
    database.run(outbox_sql())
    events = [("placed.v1", "ada"), ("paid.v1", "ada"), ("placed.v1", "bob")]
    assert database.claim("7") == (True, "web")
    database.run("update tidings.inbox set handled_at = '2020-01-01'")
    # Other systems remember the IDs that derive from these sources.
    sources = ["web", "web 3a8bfcc7b361d318", "web e4ff50d97ceb819d"]
    assert [database.claim("7", *event) for event in events[1:]] == [
        (True, source) for source in sources[1:]
    ]
    database.run("delete from tidings.inbox where handled_at < '2021-01-01'")
    assert [database.claim("7", *event) for event in events] == [
        (False, source) for source in sources
    ]

    derived = "01a2b4e4-b6f9-7581-917b-16545c0c6905"
    assert [database.claim(derived, *event, True)[0] for event in events] == [True, True, False]


def test_a_chosen_uuid_is_marked_in_each_spelling_that_a_node_accepts(server: Server) -> None:
    database = Database(server)
    database.run(SCHEMA.read_text())
    id = uuid.UUID("01a2b4e4-b6f9-7581-917b-16545c0c6905")
    marked = {str(id), str(id).upper(), id.hex, id.urn, f"{{{id}}}"}
    for chosen in (*marked, "order-7"):
        assert database.run(EMIT.replace('"data"', f'"id": "{chosen}", "data"')) == [(None,)]
    rows = database.run("select id from tidings.outbox where headers::text like '%chosenid%'")
    assert {id for (id,) in rows} == marked


def test_the_documented_wrapper_for_alembic_works(server: Server) -> None:
    """`op.execute` passes its string to `text`, which takes `:name` for a parameter."""
    wrapped, expected = Database(server), Database(server)
    sql = outbox_sql()
    engine = sqlalchemy.create_engine(wrapped.url().replace("://", "+psycopg://"))
    with engine.begin() as connection:
        connection.execute(sqlalchemy.text(f"do $tidings$ begin {sql} end $tidings$"))
    engine.dispose()
    expected.run(sql)
    assert wrapped.dump() == expected.dump()
