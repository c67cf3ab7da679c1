from django.db import models


class Order(models.Model):
    customer = models.CharField(max_length=100)
    cents = models.PositiveIntegerField()


class Total(models.Model):
    customer = models.CharField(max_length=100, primary_key=True)
    cents = models.PositiveBigIntegerField(default=0)
