"""The settings of a shop whose invoices are written in the background."""

import django

DEBUG = True
SECRET_KEY = "only for this example"
ROOT_URLCONF = "shop.urls"
ALLOWED_HOSTS = ["localhost", "127.0.0.1", "testserver"]
INSTALLED_APPS = ["shop", "kvstore.contrib.django"]
if django.VERSION < (6, 0):
    INSTALLED_APPS += ["django_tasks"]

# Without the option "endpoints", the backend uses KVSTORE_ENDPOINTS, KVSTORE_URL, or else 127.0.0.1:2379.
TASKS = {
    "default": {
        "BACKEND": "kvstore.contrib.django.KvstoreBackend",
        "QUEUES": ["shop.invoices"],
        "OPTIONS": {"prefix": "shop/django/"},
    }
}
