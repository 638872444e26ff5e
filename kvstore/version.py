"""The version of kvstore, and the version of etcd that clients are told.

Clients choose features by etcd's version, and some convert its parts to numbers, so it must be digits and dots. It is
the release whose API and tests kvstore is compared with.
"""

import os
from importlib.machinery import PathFinder
from typing import Final

VERSION: Final = "0.2.0"  # the same as in pyproject.toml
ETCD_VERSION: Final = "3.7.4"  # "version" in StatusResponse and in GET /version
CLUSTER_VERSION: Final = "3.7.0"


def is_compiled() -> bool:
    """Return whether this is the compiled build (see setup.py)."""
    beside = os.path.dirname(os.path.dirname(__file__))
    return PathFinder.find_spec("kvstore_compiled__mypyc", [beside]) is not None
