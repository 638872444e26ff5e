"""The version of kvstore, and the etcd version that it reports to clients.

The etcd version is the release whose API and tests kvstore is compared with. Clients choose features by that version,
and some parse its parts as numbers, so it must contain only digits and dots.
"""

import os
from importlib.machinery import PathFinder
from typing import Final

VERSION: Final = "0.8.0"  # the same as in pyproject.toml
ETCD_VERSION: Final = "3.7.4"  # "version" in StatusResponse and in GET /version
CLUSTER_VERSION: Final = "3.7.0"


def is_compiled() -> bool:
    """Return whether this is the compiled build (see tools/compiler.py)."""
    site_folder = os.path.dirname(os.path.dirname(__file__))
    return PathFinder.find_spec("kvstore_compiled__mypyc", [site_folder]) is not None
