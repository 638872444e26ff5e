"""The version of kvstore, and the version of etcd that clients are told.

Clients choose features by etcd's version, and some convert its parts to numbers, so it must be digits and dots. 3.6.0
is the oldest version that has all fields of kvstore's answers.
"""

import os
from importlib.machinery import PathFinder
from typing import Final

VERSION: Final = "0.1.0"  # the same as in pyproject.toml
ETCD_VERSION: Final = "3.6.0"  # "version" in StatusResponse and in GET /version
CLUSTER_VERSION: Final = "3.6.0"


def is_compiled() -> bool:
    """Return whether this is the compiled build (see setup.py)."""
    beside = os.path.dirname(os.path.dirname(__file__))
    return PathFinder.find_spec("kvstore_compiled__mypyc", [beside]) is not None
