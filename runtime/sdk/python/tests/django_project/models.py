"""No constraint keeps a row from being written twice, so that a repeat would show."""

from django.db import models


class Note(models.Model):
    kind = models.TextField(default="")
    text = models.TextField()


class Account(models.Model):
    name = models.TextField(primary_key=True)
    cents = models.BigIntegerField(default=0)
