"""Registers an ordered subscription, which means storing its keys and options in the cluster.

With etcd, or with an unsuitable name, a subscription stays unregistered. The cluster then has only its offset
and its lock, and each subscriber brings its own keys and options.

One RPC, SetOrderedSubscription, does everything. It returns the stored subscription, and with `keep=True` it does not
overwrite an existing one. If there is none, a request with keys creates it, and any other raises `NotFound`.
"""

from functools import partial
from typing import Final, final

from kvstore.client.calls import Calls
from kvstore.client.errors import NotFound, Unimplemented
from kvstore.client.logs import warn
from kvstore.client.topics.ordered.subscriber import UNREGISTERED
from kvstore.client.topics.throttling import retry_rate_limited
from kvstore.pb import tasks_pb2 as pb

NAME_BYTES_MAX: Final = 107  # longer names cannot be registered
DELETED: Final = "the subscription has been deleted"


@final
class Registration:
    """One subscriber's view of the stored subscription.

    request: creates the subscription with the program's options, and leaves an existing one unchanged.
    has_source: the program has named keys or a topic. If not, `request` selects all keys.
    """

    def __init__(self, calls: Calls, name: str, request: pb.TaskSetSubscriptionRequest, *, has_source: bool) -> None:
        self.name = name
        self._calls = calls
        self._request = request
        self._has_source = has_source
        self._is_registered = False

    async def register(self) -> None:
        """Create the subscription unless it exists."""
        if not self._has_source:
            await self._join_existing()  # updates `_is_registered`
        if not self._is_registered:
            stored = await self._send(self._request)
            self._is_registered = stored is not None

        needs_dead_letters = self._request.subscription.HasField("retries")  # for a change that has no retries left
        if needs_dead_letters and not self._is_registered:
            raise Unimplemented(UNREGISTERED)

    async def _join_existing(self) -> None:
        """Join the subscription if it exists, whichever keys it has."""
        request = self._copy_request()
        request.subscription.key = b""
        request.subscription.range_end = b""
        try:
            stored = await self._send(request)
        except NotFound:
            return
        self._is_registered = stored is not None

    async def read(self) -> pb.Subscription | None:
        """Return the stored subscription, or None if it is unregistered. Raises `NotFound` if it has been deleted."""
        if not self._is_registered:
            return None
        request = pb.TaskSetSubscriptionRequest(subscription=pb.Subscription(name=self.name), keep=True)
        try:
            return await self._send(request)
        except NotFound:
            raise NotFound(DELETED) from None

    def effective_request(self, stored: pb.Subscription | None) -> pb.TaskSetSubscriptionRequest:
        """Return the program's request, with the stored keys and options in place of its own, if there are any."""
        if stored is None:
            return self._request
        request = self._copy_request()
        request.subscription.CopyFrom(stored)
        return request

    def _copy_request(self) -> pb.TaskSetSubscriptionRequest:
        request = pb.TaskSetSubscriptionRequest()
        request.CopyFrom(self._request)
        return request

    async def _send(self, request: pb.TaskSetSubscriptionRequest) -> pb.Subscription | None:
        """Return the stored subscription, or None if the name or the cluster does not allow a registration."""
        is_valid_name = self.name.isprintable() and 0 < len(self.name.encode()) <= NAME_BYTES_MAX
        if not is_valid_name:
            return None

        set_subscription = partial(self._calls.repeat, lambda e: e.tasks.SetOrderedSubscription, request, timeout=None)
        try:
            response = await retry_rate_limited(set_subscription)
        except Unimplemented:
            return None
        warn(response.warning)
        return response.subscription if response.HasField("subscription") else None
