"""`kvctl endpoint`: status, health and data hash of individual members."""

import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvstore.client.errors import ClientError, PermissionDenied
from kvstore.client.types import HashKv, Status
from kvstore.kvctl.commands.destination import shipping_text
from kvstore.kvctl.endpoints import UNPUBLISHED, Cluster, all_targets, query_each, raise_failures, targets
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import duration, present, quote, size, write, write_json, write_table
from kvstore.kvctl.printers import header_fields, header_json
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import WriteOut

if TYPE_CHECKING:
    from kvstore.client import Client


STATUS_TITLES = (
    "ENDPOINT",
    "ID",
    "VERSION",
    "DB SIZE",
    "IS LEADER",
    "IS LEARNER",
    "RAFT TERM",
    "RAFT INDEX",
    "RAFT APPLIED INDEX",
    "ERRORS",
)


async def endpoint_status(session: Session, cluster: Cluster = False) -> None:
    """Print the status of each endpoint: version, data size, leader, term and log positions.

    With -w table, a line on stderr says up to when the shipped log can be restored.

    Example:

    kvctl endpoint status --cluster -w table
    """
    urls = await targets(session, cluster)
    responses = await query_each(session, urls, lambda client, url: client.status(url))
    found = [(url, status) for url, status in responses if isinstance(status, Status)]
    if session.write_out is WriteOut.JSON:
        write_json([{"Endpoint": url, "Status": _status_json(status)} for url, status in found])
    elif session.write_out is WriteOut.TABLE:
        write_table(STATUS_TITLES, [_status_row(url, status) for url, status in found])
        await _say_shipping(session, [url for url, _ in found])
    else:
        for url, status in found:
            if session.write_out is WriteOut.FIELDS:
                _status_fields(url, status)
            else:
                write(", ".join(_status_row(url, status)))
    await raise_failures(session, "status", responses)


async def _say_shipping(session: Session, urls: list[str]) -> None:
    """Tell on stderr how current the backups are. The table itself stays as etcdctl prints it."""
    if urls:
        with suppress(ClientError):  # etcd does not know the request
            async with session.client((urls[0],)) as client:
                found = [peer.shipping for peer in (await client.peers()).peers if peer.shipping]
            if found:
                worst = max(found, key=lambda one: (one.is_stale, not one.is_standby, one.lag))
                print(f"Shipped log: {shipping_text(worst)}", file=sys.stderr)


def _status_row(url: str, status: Status) -> tuple[str, ...]:
    return (
        url,
        f"{status.header.member_id:x}",
        status.version,
        size(status.db_size),
        str(status.is_leader).lower(),
        str(status.is_learner).lower(),
        str(status.raft_term),
        str(status.raft_index),
        str(status.raft_applied_index),
        ", ".join(status.errors),
    )


def _status_json(status: Status) -> dict[str, Any]:
    return {
        "header": header_json(status.header),
        **present(
            version=status.version,
            dbSize=status.db_size,
            leader=status.leader,
            raftIndex=status.raft_index,
            raftTerm=status.raft_term,
            raftAppliedIndex=status.raft_applied_index,
            errors=list(status.errors),
            dbSizeInUse=status.db_size_in_use,
            isLearner=status.is_learner,
            storageVersion=status.storage_version,
            dbSizeQuota=status.db_size_quota,
            downgradeInfo=status.downgrade and {"enabled": True, "targetVersion": status.downgrade},
        ),
    }


def _status_fields(url: str, status: Status) -> None:
    header_fields(status.header)
    write(f'"Version" : {quote(status.version.encode())}')
    write(f'"DBSize" : {status.db_size}')
    write(f'"Leader" : {status.leader}')
    write(f'"IsLearner" : {str(status.is_learner).lower()}')
    write(f'"RaftIndex" : {status.raft_index}')
    write(f'"RaftTerm" : {status.raft_term}')
    write(f'"RaftAppliedIndex" : {status.raft_applied_index}')
    write(f'"Errors" : [{" ".join(quote(error.encode()) for error in status.errors)}]')
    write(f'"Endpoint" : {quote(url.encode())}')
    write()


@dataclass(frozen=True, slots=True)
class Health:
    took: str
    error: str  # empty: healthy


async def endpoint_health(session: Session, cluster: Cluster = False) -> None:
    """Check that each endpoint serves a read and has no alarm. The exit code is 1 if any endpoint is unhealthy.

    Example:

    kvctl endpoint health --cluster
    """
    urls, unpublished = await all_targets(session, cluster)

    async def probe(_: "Client", url: str) -> Health:
        began = time.monotonic()
        error = ""
        # Use a client for this endpoint alone, or another member could respond in its place.
        async with session.client((url,)) as client:
            try:
                await client.get("health")
                error = ", ".join(f"{alarm.type} of {alarm.member_id:x}" for alarm in (await client.alarms()).alarms)
            except PermissionDenied:
                pass  # a rejection is still a response, so the endpoint is healthy
            except ClientError as failure:
                error = await session.reason(failure, url)
        return Health(duration(time.monotonic() - began), error)

    probed = await query_each(session, urls, probe) if urls else []
    responses = [(url, response) for url, response in probed if isinstance(response, Health)]
    responses += [(member, Health(duration(0), UNPUBLISHED)) for member in unpublished]
    if session.write_out is WriteOut.JSON:
        write_json(
            [
                {"endpoint": url, "health": not health.error, "took": health.took, **present(error=health.error)}
                for url, health in responses
            ]
        )
    elif session.write_out is WriteOut.TABLE:
        rows = [(url, str(not health.error).lower(), health.took, health.error) for url, health in responses]
        write_table(("ENDPOINT", "HEALTH", "TOOK", "ERROR"), rows)
    else:
        for url, health in responses:
            if session.write_out is WriteOut.FIELDS:
                _health_fields(url, health)
            elif health.error:
                print(f"{url} is unhealthy: failed to commit proposal: {health.error}", file=sys.stderr)
            else:
                write(f"{url} is healthy: successfully committed proposal: took = {health.took}")
    if any(health.error for _, health in responses):
        raise Failure("unhealthy cluster; see `kvctl endpoint status --cluster`")


def _health_fields(url: str, health: Health) -> None:
    write(f'"Endpoint" : {quote(url.encode())}')
    write(f'"Health" : {str(not health.error).lower()}')
    write(f'"Took" : {health.took}')
    write(f'"Error" : {health.error}')
    write()


async def endpoint_hashkv(
    session: Session,
    cluster: Cluster = False,
    rev: Annotated[int, typer.Option(help="Hash the data up to this revision; 0 means the latest.")] = 0,
) -> None:
    """Print a hash of each endpoint's data. Members with the same hash have the same data.

    Example:

    kvctl endpoint hashkv --cluster
    """
    urls = await targets(session, cluster)
    responses = await query_each(session, urls, lambda client, url: client.hash_kv(url, revision=rev))
    found = [(url, response) for url, response in responses if isinstance(response, HashKv)]
    if session.write_out is WriteOut.JSON:
        write_json(
            [
                {
                    "Endpoint": url,
                    "HashKV": {
                        "header": header_json(response.header),
                        **present(hash=response.hash, compact_revision=response.compact_revision),
                    },
                }
                for url, response in found
            ]
        )
    elif session.write_out is WriteOut.TABLE:
        write_table(("ENDPOINT", "HASH"), [(url, str(response.hash)) for url, response in found])
    else:
        for url, response in found:
            if session.write_out is WriteOut.FIELDS:
                header_fields(response.header)
                write(f'"Endpoint" : {quote(url.encode())}')
                write(f'"Hash" : {response.hash}')
                write()
            else:
                write(f"{url}, {response.hash}")
    await raise_failures(session, "hash", responses)
