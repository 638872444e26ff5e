"""`kvctl lease`. The output matches etcdctl's."""

from typing import Annotated

import typer

from kvstore.client.errors import NotFound
from kvstore.client.types import LeaseGrant, LeaseKept
from kvstore.kvctl.arguments import lease_id
from kvstore.kvctl.context import Context, NoTable
from kvstore.kvctl.formats import base64_text, flush, write, write_fields, write_json
from kvstore.kvctl.printers import header_json, response_json, write_header_fields
from kvstore.kvctl.settings import WriteOut

LeaseId = Annotated[str, typer.Argument(help="The lease ID, in hexadecimal.")]


async def lease_grant(
    context: NoTable,
    ttl: Annotated[int, typer.Argument(help="Time to live in seconds. The server may increase it.")],
    lease: Annotated[str, typer.Option("--id", help="The lease ID to use, in hexadecimal; 0 generates one.")] = "0",
) -> None:
    """Create a lease. When it expires, the keys attached to it are deleted.

    Example:

    kvctl lease grant 60

    kvctl put services/web 10.0.0.1 --lease 32695410dcc0ca06
    """
    number = lease_id(lease)
    result = await context.client.lease_grant(ttl, number)
    # etcdctl's JSON has an empty "Error" field.
    _show_ttl(context, result, f"lease {result.id:016x} granted with TTL({result.ttl}s)", Error="")


async def lease_revoke(context: NoTable, lease: LeaseId) -> None:
    """Revoke a lease, and delete its keys.

    Example:

    kvctl lease revoke 32695410dcc0ca06
    """
    number = lease_id(lease)
    result = await context.client.lease_revoke(number)
    if context.write_out is WriteOut.FIELDS:
        write_header_fields(result.header)
    else:
        context.show(response_json(result.header), f"lease {number:016x} revoked")


async def lease_keep_alive(
    context: NoTable,
    lease: LeaseId,
    once: Annotated[bool, typer.Option("--once", help="Renew the lease once and exit.")] = False,
) -> None:
    """Keep a lease alive until Ctrl-C, or until it is revoked.

    If a member fails, renewals continue on another member.

    Examples:

    kvctl lease keep-alive 32695410dcc0ca06

    kvctl lease keep-alive 32695410dcc0ca06 --once
    """
    number = lease_id(lease)
    if once:
        _show_renewal(context, await context.client.lease_keep_alive_once(number))
        return
    try:
        async with context.client.lease_keep_alive(number) as keep_alive:
            if keep_alive.last is not None:  # the first renewal has already happened
                _show_renewal(context, keep_alive.last)
            async for renewal in keep_alive:
                _show_renewal(context, renewal)
    except NotFound:
        pass  # the lease expired before the first renewal
    write(f"lease {number:016x} expired or revoked.")


async def lease_timetolive(
    context: NoTable,
    lease: LeaseId,
    keys: Annotated[bool, typer.Option("--keys", help="Also print the attached keys.")] = False,
) -> None:
    """Print the remaining time to live of a lease.

    Examples:

    kvctl lease timetolive 32695410dcc0ca06

    kvctl lease timetolive 32695410dcc0ca06 --keys
    """
    number = lease_id(lease)
    result = await context.client.lease_time_to_live(number, keys=keys)
    if context.is_json:
        encoded_keys = [base64_text(key) for key in result.keys] or None  # etcdctl prints null, not []
        fields = {"id": result.id, "ttl": result.ttl, "granted-ttl": result.granted_ttl, "keys": encoded_keys}
        write_json(header_json(result.header) | fields)
    elif context.write_out is WriteOut.FIELDS:
        write_header_fields(result.header, ID=result.id, TTL=result.ttl, GrantedTTL=result.granted_ttl)
        for key in result.keys:
            write_fields(Key=key)
    elif result.ttl < 0:
        write(f"lease {result.id:016x} already expired")
    else:
        attached = b", attached keys([" + b" ".join(result.keys) + b"])" if keys else b""
        write(f"lease {result.id:016x} granted with TTL({result.granted_ttl}s), remaining({result.ttl}s)", attached)


async def lease_list(context: NoTable) -> None:
    """List the IDs of the leases that the contacted member knows and the user may see.

    Example:

    kvctl lease list
    """
    result = await context.client.leases(only_readable=True)
    if context.write_out is WriteOut.FIELDS:
        write_header_fields(result.header)
        for lease in result.ids:
            write_fields(ID=lease)
    else:
        document = header_json(result.header) | {"leases": [{"id": lease} for lease in result.ids]}
        context.show(document, f"found {len(result.ids)} leases", *(f"{lease:016x}" for lease in result.ids))


def _show_renewal(context: Context, renewal: LeaseKept) -> None:
    _show_ttl(context, renewal, f"lease {renewal.id:016x} keepalived with TTL({renewal.ttl})")
    flush()


def _show_ttl(context: Context, lease: LeaseGrant | LeaseKept, line: str, **more_json: str) -> None:
    if context.write_out is WriteOut.FIELDS:
        write_header_fields(lease.header, ID=lease.id, TTL=lease.ttl)
    else:
        context.show({**header_json(lease.header), "ID": lease.id, "TTL": lease.ttl, **more_json}, line)
