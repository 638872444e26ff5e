"""`kvctl version`."""

from kvstore.kvctl.context import Context
from kvstore.kvctl.formats import write
from kvstore.version import ETCD_VERSION, VERSION

API_VERSION = ETCD_VERSION.rpartition(".")[0]


async def version(_: Context) -> None:
    """Print the version of kvctl, and the version of etcd's API that it uses."""
    write(f"kvctl version: {VERSION}")
    write(f"API version: {API_VERSION}")
