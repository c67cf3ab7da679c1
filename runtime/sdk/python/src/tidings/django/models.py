"""The one model of the app. The outbox and the inbox are in the schema `tidings`, and have none."""

from django.db import models


class FlushMarker(models.Model):
    """An empty table, whose trigger empties the outbox and the inbox when it is truncated.

    `manage.py flush` and `TransactionTestCase` do not see the tables of another schema.
    """

    id = models.AutoField(primary_key=True)

    class Meta:
        """Nobody needs a permission for it."""

        default_permissions = ()
