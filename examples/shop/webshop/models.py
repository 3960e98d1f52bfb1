"""The tables of schema.sql. If Django's migrations create yours, keep both unique constraints, and the view."""

from datetime import datetime

from django.db import models
from django.db.models.functions import Now

# A payment in one of these states holds no money and can take none, so its cart may have another.
REPLACEABLE = ("canceled", "released")


class Payment(models.Model):
    id: models.TextField[str, str] = models.TextField(primary_key=True)
    buyer: models.TextField[str, str] = models.TextField()
    cart: models.TextField[str, str] = models.TextField()
    quote = models.JSONField()
    state: models.TextField[str, str] = models.TextField(default="open")
    created_at: models.DateTimeField[datetime, datetime] = models.DateTimeField(db_default=Now())
    check_at: models.DateTimeField[datetime, datetime] = models.DateTimeField()
    is_charged: models.BooleanField[bool, bool] = models.BooleanField(default=False)
    failed_refunds: models.IntegerField[int, int] = models.IntegerField(db_default=0)
    handled_refunds: models.IntegerField[int, int] = models.IntegerField(db_default=0)

    class Meta:
        db_table, managed = "payments", False
        constraints = (
            models.UniqueConstraint(
                fields=["cart"], condition=~models.Q(state__in=REPLACEABLE), name="payments_one_per_cart"
            ),
        )


class Stock(models.Model):
    item: models.TextField[str, str] = models.TextField(primary_key=True)
    cents: models.IntegerField[int, int] = models.IntegerField()
    units: models.IntegerField[int, int] = models.IntegerField()

    class Meta:
        db_table, managed = "stock", False


class Order(models.Model):
    id: models.AutoField[int, int] = models.AutoField(primary_key=True)
    payment: models.OneToOneField[Payment, Payment] = models.OneToOneField(Payment, models.PROTECT, db_column="payment")

    class Meta:
        db_table, managed = "orders", False
