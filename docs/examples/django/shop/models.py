"""The tables of the shop. `Divided` is all that two sites add to them."""

from django.db import models


class Divided(models.Model):
    # If no value is given, a new row gets the default partition of the site that writes it.
    part = models.IntegerField(db_default=1)

    class Meta:
        abstract = True


class Customer(Divided):
    email = models.EmailField(unique=True)


class Order(Divided):
    customer = models.ForeignKey(Customer, on_delete=models.CASCADE)
    item = models.TextField()

    def save(self, **options):
        self.part = self.customer.part
        super().save(**options)
