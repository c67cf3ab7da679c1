"""URL routes."""

from django.urls import path
from orders import views

urlpatterns = [path("orders", views.place), path("totals/<customer>", views.total)]
