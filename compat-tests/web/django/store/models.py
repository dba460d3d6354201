from django.db import models


class Product(models.Model):
    price = models.IntegerField()
    sold = models.IntegerField()


class Sale(models.Model):
    key = models.TextField()
