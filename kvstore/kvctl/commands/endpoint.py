"""`kvctl endpoint`: status, health and data hash of individual members."""

import asyncio
import sys
import time
from contextlib import suppress
from typing import Annotated, Any, NamedTuple

import typer

from kvstore.client.errors import ClientError, PermissionDenied
from kvstore.client.types import HashKv, Status
from kvstore.kvctl.commands.backup.destination import shipping_text
from kvstore.kvctl.context import Context
from kvstore.kvctl.endpoints import UNPUBLISHED, Cluster, all_targets, query_each, raise_failures, targets
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import duration, present, quote, size, write, write_fields
from kvstore.kvctl.printers import response_json, write_header_fields
from kvstore.kvctl.settings import WriteOut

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


class _Probe(NamedTuple):
    url: str
    took: str
    error: str  # empty for a healthy endpoint


async def endpoint_status(context: Context, cluster: Cluster = False) -> None:
    """Print the status of each endpoint: version, data size, leader, term and log positions.

    With -w table, a line on stderr says up to when the shipped log can be restored.

    Example:

    kvctl endpoint status --cluster -w table
    """
    urls = await targets(context, cluster)
    responses = await query_each(context, urls, lambda client, url: client.status(url))
    statuses = [(url, status) for url, status in responses if isinstance(status, Status)]
    if context.write_out is WriteOut.FIELDS:
        for url, status in statuses:
            _write_status_fields(url, status)
    else:
        document = [{"Endpoint": url, "Status": _status_json(status)} for url, status in statuses]
        context.show_rows(document, STATUS_TITLES, [_status_row(url, status) for url, status in statuses])
    if context.write_out is WriteOut.TABLE and statuses:
        first_url, _ = statuses[0]
        await _say_shipping(context, first_url)
    await raise_failures(context, "status", responses)


async def _say_shipping(context: Context, url: str) -> None:
    """Report how current the shipped log is. The line goes to stderr, so that stdout matches etcdctl's table."""
    with suppress(ClientError):  # etcd does not implement the `peers` request
        async with context.new_client((url,)) as client:
            reports = [peer.shipping for peer in (await client.peers()).peers if peer.shipping]
        if reports:
            # Show the most serious report: a failure if there is one, or else a stale log. Among equal reports, prefer
            # the member that ships the log to a standby, and then the member with the highest lag.
            worst = max(
                reports, key=lambda report: (report.problem, report.is_stale, not report.is_standby, report.lag)
            )
            print(f"Shipped log: {shipping_text(worst)}", file=sys.stderr)


def _status_row(url: str, status: Status) -> tuple[object, ...]:
    return (
        url,
        f"{status.header.member_id:x}",
        status.version,
        size(status.db_size),
        status.is_leader,
        status.is_learner,
        status.raft_term,
        status.raft_index,
        status.raft_applied_index,
        ", ".join(status.errors),
    )


def _status_json(status: Status) -> dict[str, Any]:
    return response_json(
        status.header,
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
        downgradeInfo={"enabled": True, "targetVersion": status.downgrade} if status.downgrade else None,
    )


def _write_status_fields(url: str, status: Status) -> None:
    write_header_fields(status.header, Version=status.version.encode(), DBSize=status.db_size, Leader=status.leader)
    write_fields(IsLearner=status.is_learner, RaftIndex=status.raft_index, RaftTerm=status.raft_term)
    errors = " ".join(quote(error.encode()) for error in status.errors)
    write_fields(RaftAppliedIndex=status.raft_applied_index, Errors=f"[{errors}]", Endpoint=url.encode())
    write()


async def endpoint_health(context: Context, cluster: Cluster = False) -> None:
    """Check that each endpoint serves a read and that no alarm affects it. The exit code is 1 if any is unhealthy.

    Example:

    kvctl endpoint health --cluster
    """
    urls, members_without_url = await all_targets(context, cluster)

    probes = await asyncio.gather(*[_probe(context, url) for url in urls])
    probes += [_Probe(url=member, took=duration(0), error=UNPUBLISHED) for member in members_without_url]
    _print_health(context, probes)
    if any(probe.error for probe in probes):
        raise Failure("unhealthy cluster; see `kvctl endpoint status --cluster`")


async def _probe(context: Context, url: str) -> _Probe:
    began = time.monotonic()
    error = ""
    # The client gets only this endpoint, so that no other member can respond in its place.
    async with context.new_client((url,)) as client:
        try:
            await client.get("health")  # any linearizable read needs a quorum; the key need not exist
            alarms = (await client.alarms()).alarms
            # A CORRUPT alarm may stop only the member that it names. The status has those that affect this one.
            affecting = " ".join((await client.status()).errors) if alarms else ""
            error = ", ".join(f"{alarm.type} of {alarm.member_id:x}" for alarm in alarms if alarm.type in affecting)
        except PermissionDenied:
            pass  # a rejection is still a response, so the endpoint is healthy
        except ClientError as failure:
            error = await context.reason(failure, url)
    return _Probe(url, duration(time.monotonic() - began), error)


def _print_health(context: Context, probes: list[_Probe]) -> None:
    if context.write_out in (WriteOut.JSON, WriteOut.TABLE):
        document = [
            {"endpoint": url, "health": not error, "took": took, **present(error=error)} for url, took, error in probes
        ]
        rows = [(url, not error, took, error) for url, took, error in probes]
        context.show_rows(document, ("ENDPOINT", "HEALTH", "TOOK", "ERROR"), rows)
    else:
        for url, took, error in probes:
            if context.write_out is WriteOut.FIELDS:
                write_fields(Endpoint=url.encode(), Health=not error, Took=took, Error=error)
                write()
            elif error:
                print(f"{url} is unhealthy: failed to commit proposal: {error}", file=sys.stderr)
            else:
                write(f"{url} is healthy: successfully committed proposal: took = {took}")


async def endpoint_hashkv(
    context: Context,
    cluster: Cluster = False,
    rev: Annotated[int, typer.Option(help="Hash the data up to this revision; 0 means the latest.")] = 0,
) -> None:
    """Print a hash of each endpoint's keys. Members with the same hash have the same keys and values.

    Example:

    kvctl endpoint hashkv --cluster
    """
    urls = await targets(context, cluster)
    responses = await query_each(context, urls, lambda client, url: client.hash_kv(url, revision=rev))
    hashes = [(url, response) for url, response in responses if isinstance(response, HashKv)]
    if context.write_out is WriteOut.FIELDS:
        for url, result in hashes:
            write_header_fields(result.header, Endpoint=url.encode(), Hash=result.hash)
            write()
    else:
        document = [{"Endpoint": url, "HashKV": _hash_json(result)} for url, result in hashes]
        context.show_rows(document, ("ENDPOINT", "HASH"), [(url, result.hash) for url, result in hashes])
    await raise_failures(context, "hash", responses)


def _hash_json(result: HashKv) -> dict[str, Any]:
    return response_json(result.header, hash=result.hash, compact_revision=result.compact_revision)
