"""Importing this module loads what the calls of `Client` would import on first use. Only kvctl does without it.

A late import blocks the event loop, fails if no file descriptor is free, and can deadlock a child that another thread
forks meanwhile.
"""

from importlib import import_module
from typing import Final

from kvstore.client import types

_MODULES: Final = (
    "structlog",
    "kvstore.rpc.client.grpc_types",
    "kvstore.client.auth",
    "kvstore.client.consumer",
    "kvstore.client.subscription",
    "kvstore.client.tasks",
    "kvstore.common.codec",
)

for _module in _MODULES:
    import_module(_module)
for _name in types.__all__:
    getattr(types, _name)
