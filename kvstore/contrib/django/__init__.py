"""A backend for Django's Tasks API, and the command `manage.py kvstore_worker`.

INSTALLED_APPS += ["kvstore.contrib.django"]
TASKS = {"default": {"BACKEND": "kvstore.contrib.django.KvstoreBackend", "OPTIONS": {"endpoints": "db1:2379"}}}
"""

from kvstore.contrib.django.backend import KvstoreBackend

__all__ = ["KvstoreBackend"]
