from django.db import DatabaseError, transaction
from django.http import HttpResponse
from django.urls import path

from .models import Product, Sale


def buy(request, key):
    try:
        with transaction.atomic():
            product = Product.objects.get(id=1)
            product.sold += 1
            product.save()
            Sale.objects.create(key=key)
    except DatabaseError as error:
        return HttpResponse(str(error), status=500)
    return HttpResponse("bought")


urlpatterns = [path("buy/<key>", buy)]
