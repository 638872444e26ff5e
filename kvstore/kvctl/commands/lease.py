"""`kvctl lease`. The output matches etcdctl's."""

from typing import Annotated, Any

import typer

from kvstore.client.errors import NotFound
from kvstore.client.types import Header, LeaseKept, LeaseTtl
from kvstore.kvctl.arguments import lease_id
from kvstore.kvctl.formats import base64_text, flush, quote, write, write_json
from kvstore.kvctl.printers import header_fields, header_json
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import WriteOut

LeaseId = Annotated[str, typer.Argument(help="The lease ID, in hexadecimal.")]


async def lease_grant(
    session: Session,
    ttl: Annotated[int, typer.Argument(help="Time to live in seconds. The server may increase it.")],
    lease: Annotated[str, typer.Option("--id", help="The lease ID to use, in hexadecimal; 0 generates one.")] = "0",
) -> None:
    """Create a lease. When it expires, the keys attached to it are deleted.

    Example:

    kvctl lease grant 60

    kvctl put services/web 10.0.0.1 --lease 32695410dcc0ca06
    """
    session.no_table("lease grant")
    wanted = lease_id(lease)
    async with session.client() as client:
        result = await client.lease_grant(ttl, wanted)
    if session.write_out is WriteOut.JSON:
        write_flat(result.header, ID=result.id, TTL=result.ttl, Error="")
    elif session.write_out is WriteOut.FIELDS:
        header_fields(result.header)
        write(f'"ID" : {result.id}')
        write(f'"TTL" : {result.ttl}')
    else:
        write(f"lease {result.id:016x} granted with TTL({result.ttl}s)")


async def lease_revoke(session: Session, lease: LeaseId) -> None:
    """Revoke a lease, and delete its keys.

    Example:

    kvctl lease revoke 32695410dcc0ca06
    """
    session.no_table("lease revoke")
    number = lease_id(lease)
    async with session.client() as client:
        result = await client.lease_revoke(number)
    if session.write_out is WriteOut.JSON:
        write_json({"header": header_json(result.header)})
    elif session.write_out is WriteOut.FIELDS:
        header_fields(result.header)
    else:
        write(f"lease {number:016x} revoked")


async def lease_keep_alive(
    session: Session,
    lease: LeaseId,
    once: Annotated[bool, typer.Option("--once", help="Renew the lease once and exit.")] = False,
) -> None:
    """Keep a lease alive until Ctrl-C, or until it is revoked.

    If a member fails, renewals continue on another member.

    Examples:

    kvctl lease keep-alive 32695410dcc0ca06

    kvctl lease keep-alive 32695410dcc0ca06 --once
    """
    session.no_table("lease keep-alive")
    number = lease_id(lease)
    async with session.client() as client:
        if once:
            write_kept(await client.lease_keep_alive_once(number), session.write_out)
            return
        try:
            async with client.lease_keep_alive(number) as kept:
                if kept.last is not None:
                    write_kept(kept.last, session.write_out)
                    flush()
                async for renewal in kept:
                    write_kept(renewal, session.write_out)
                    flush()
        except NotFound:
            pass  # the lease expired before the first renewal
    write(f"lease {number:016x} expired or revoked.")


async def lease_timetolive(
    session: Session,
    lease: LeaseId,
    keys: Annotated[bool, typer.Option("--keys", help="Also print the attached keys.")] = False,
) -> None:
    """Print the remaining time to live of a lease.

    Examples:

    kvctl lease timetolive 32695410dcc0ca06

    kvctl lease timetolive 32695410dcc0ca06 --keys
    """
    session.no_table("lease timetolive")
    number = lease_id(lease)
    async with session.client() as client:
        result = await client.lease_time_to_live(number, keys=keys)
    if session.write_out is WriteOut.JSON:
        found = [base64_text(key) for key in result.keys] or None
        write_flat(result.header, id=result.id, ttl=result.ttl, **{"granted-ttl": result.granted_ttl}, keys=found)
    elif session.write_out is WriteOut.FIELDS:
        header_fields(result.header)
        write(f'"ID" : {result.id}')
        write(f'"TTL" : {result.ttl}')
        write(f'"GrantedTTL" : {result.granted_ttl}')
        for key in result.keys:
            write(f'"Key" : {quote(key)}')
    else:
        _simple(result, keys)


def _simple(result: LeaseTtl, keys: bool) -> None:
    if result.ttl < 0:
        write(f"lease {result.id:016x} already expired")
        return
    line = f"lease {result.id:016x} granted with TTL({result.granted_ttl}s), remaining({result.ttl}s)"
    if keys:
        write(f"{line}, attached keys([", b" ".join(result.keys), "])")
    else:
        write(line)


async def lease_list(session: Session) -> None:
    """List the IDs of all leases known to the contacted member.

    Example:

    kvctl lease list
    """
    session.no_table("lease list")
    async with session.client() as client:
        result = await client.leases()
    if session.write_out is WriteOut.JSON:
        write_flat(result.header, leases=[{"id": lease} for lease in result.ids])
    elif session.write_out is WriteOut.FIELDS:
        header_fields(result.header)
        for lease in result.ids:
            write(f'"ID" : {lease}')
    else:
        write(f"found {len(result.ids)} leases")
        for lease in result.ids:
            write(f"{lease:016x}")


def write_flat(header: Header, **more: Any) -> None:
    """Print JSON with the header's fields at the top level."""
    write_json({**header_json(header), **more})


def write_kept(kept: LeaseKept, write_out: WriteOut) -> None:
    if write_out is WriteOut.JSON:
        write_flat(kept.header, ID=kept.id, TTL=kept.ttl)
    elif write_out is WriteOut.FIELDS:
        header_fields(kept.header)
        write(f'"ID" : {kept.id}')
        write(f'"TTL" : {kept.ttl}')
    else:
        write(f"lease {kept.id:016x} keepalived with TTL({kept.ttl})")
