"""Channels that connect on a busy machine too.

A channel's calls fail if its first attempt to connect takes more than a second. A client then retries, but a test that
uses a bare channel does not.
"""

from functools import partial
from typing import Any

from kvstore import rpc
from tests.support.waiting import WAIT_SECONDS

channel_options = partial(rpc.ChannelOptions, connect_timeout_ms=int(WAIT_SECONDS * 1000))


def make_channel(target: str, options: rpc.ChannelOptions | None = None, implementation: str | None = None) -> Any:
    return rpc.make_channel(target, options or channel_options(), implementation)
