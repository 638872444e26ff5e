"""The Django app that provides the worker command."""

from django.apps import AppConfig


class KvstoreConfig(AppConfig):  # type: ignore[misc]
    name = "kvstore.contrib.django"
    label = "kvstore"  # the default label, "django", would clash with other libraries' Django apps
