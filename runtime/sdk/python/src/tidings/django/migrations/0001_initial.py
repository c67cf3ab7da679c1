"""Creates the tables of `tidings bridge outbox-sql`, in each PostgreSQL that the routers allow."""

from pathlib import Path
from typing import Any

from django.db import migrations, models

_FLUSH = """
create or replace function tidings.flush() returns trigger language plpgsql as $$
begin
    delete from tidings.outbox;
    delete from tidings.outbox_log;
    delete from tidings.inbox;
    return null;
end $$;

create trigger flush after truncate on tidings_flushmarker execute function tidings.flush();
"""
_DROP = """
drop function tidings.flush, tidings.renumber cascade;
drop table tidings.outbox, tidings.outbox_log, tidings.relay, tidings.inbox;
"""


class RunOnPostgres(migrations.RunSQL):
    """Does nothing in other databases."""

    def database_forwards(self, app_label: str, editor: Any, *states: Any) -> None:
        """Runs `sql`."""
        if self._applies(editor, states[0]):
            editor.execute(self.sql, params=None)

    def database_backwards(self, app_label: str, editor: Any, *states: Any) -> None:
        """Runs `reverse_sql`."""
        if self._applies(editor, states[0]):
            editor.execute(self.reverse_sql, params=None)

    def _applies(self, editor: Any, state: Any) -> bool:
        # The routers get the same question as for the table of the model.
        db, model = editor.connection, state.apps.get_model("tidings", "FlushMarker")
        return bool(db.vendor == "postgresql" and self.allow_migrate_model(db.alias, model))


class Migration(migrations.Migration):
    """Tables that another service has created stay as they are."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="FlushMarker",
            fields=[("id", models.AutoField(primary_key=True, serialize=False))],
            options={"default_permissions": ()},
        ),
        RunOnPostgres(Path(__file__).with_suffix(".sql").read_text() + _FLUSH, _DROP),
    )
