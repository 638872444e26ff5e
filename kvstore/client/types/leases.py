"""The results of the calls for leases."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvstore.client.types.keys import Header

if TYPE_CHECKING:
    from kvstore.pb import rpc_pb2


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    """The result of `Client.lease_grant`."""

    header: Header
    id: int
    ttl: int  # seconds; the server may have raised it to its minimum

    @classmethod
    def of(cls, message: rpc_pb2.LeaseGrantResponse) -> LeaseGrant:
        return cls(Header.of(message.header), message.ID, message.TTL)


@dataclass(frozen=True, slots=True)
class LeaseTtl:
    """The result of `Client.lease_time_to_live`. It is true if the lease exists."""

    header: Header
    id: int
    ttl: int  # the remaining seconds, or -1 if there is no such lease
    granted_ttl: int
    keys: tuple[bytes, ...]  # the attached keys, if they were requested

    def __bool__(self) -> bool:
        return self.ttl >= 0

    @classmethod
    def of(cls, message: rpc_pb2.LeaseTimeToLiveResponse) -> LeaseTtl:
        return cls(Header.of(message.header), message.ID, message.TTL, message.grantedTTL, tuple(message.keys))


@dataclass(frozen=True, slots=True)
class LeaseKept:
    """The result of a lease renewal."""

    header: Header
    id: int
    ttl: int  # the seconds until the lease expires

    @classmethod
    def of(cls, message: rpc_pb2.LeaseKeepAliveResponse) -> LeaseKept:
        return cls(Header.of(message.header), message.ID, message.TTL)


@dataclass(frozen=True, slots=True)
class LeaseRevoked:
    """The result of `Client.lease_revoke`."""

    header: Header


@dataclass(frozen=True, slots=True)
class LeaseList:
    """The result of `Client.leases`. It is true if there is a lease."""

    header: Header
    ids: tuple[int, ...]  # the leases known to the serving member

    def __bool__(self) -> bool:
        return bool(self.ids)

    @classmethod
    def of(cls, message: rpc_pb2.LeaseLeasesResponse) -> LeaseList:
        return cls(Header.of(message.header), tuple(lease.ID for lease in message.leases))
