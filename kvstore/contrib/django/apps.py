"""The Django app that provides the worker command."""

from django.apps import AppConfig


class KvstoreConfig(AppConfig):  # type: ignore[misc]
    name = "kvstore.contrib.django"
    label = "kvstore"  # the default, "django", is also that of other libraries' integrations
