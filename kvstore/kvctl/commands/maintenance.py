"""The maintenance subcommands: compact, defrag, alarm and downgrade."""

from typing import Annotated

import typer

from kvstore.client.errors import ClientError
from kvstore.client.types import (
    Alarm,
    Downgrade,
    Header,
)
from kvstore.kvctl.endpoints import Cluster, targets
from kvstore.kvctl.failures import ExitCode, Failure
from kvstore.kvctl.formats import present, write, write_json, write_table
from kvstore.kvctl.printers import header_fields, header_json
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import WriteOut

Version = Annotated[str, typer.Argument(help="The version to go back to, such as 3.5.")]


async def compact(
    session: Session,
    revision: int,
    physical: Annotated[
        bool, typer.Option("--physical", help="Wait until what history no longer keeps is removed.")
    ] = False,
) -> None:
    """Drop all revisions below REVISION: get and watch no longer see them, `kvctl history` does.

    Example:

    kvctl compact 1200
    """
    async with session.client() as client:
        await client.compact(revision, physical=physical)
    write(f"compacted revision {revision}")


async def defrag(session: Session, cluster: Cluster = False) -> None:
    """Give freed disk space back to the file system, one member after the other.

    Takes seconds for some gigabytes. A member of kvstore serves meanwhile, one of etcd does not.

    Example:

    kvctl defrag --cluster --command-timeout=60s
    """
    session.simple_or_json("defrag")
    failed = []
    urls = await targets(session, cluster)
    for url in urls:
        async with session.client((url,)) as client:
            try:
                await client.defragment(url, timeout=session.settings.command_timeout)
            except ClientError as error:
                failed.append(f"{url}: {error.message}")
                continue
        if session.write_out is WriteOut.SIMPLE:
            write(f"Finished defragmenting etcd member[{url}]")
    if failed:
        text = f"{len(failed)} of {len(urls)} members were not defragmented ({'; '.join(failed)})"
        raise Failure(f"{text}; try again, with a longer --command-timeout", ExitCode.ERROR)
    if session.write_out is WriteOut.JSON:
        write_json({})


async def alarm_list(session: Session) -> None:
    """Print the alarms: NOSPACE for a member whose quota is used up, CORRUPT for one whose data are damaged.

    Example:

    kvctl alarm list -w table
    """
    async with session.client() as client:
        found = await client.alarms()
    write_alarms(found.header, found.alarms, session.write_out)


async def alarm_disarm(session: Session) -> None:
    """End all alarms, so that writes are accepted again. Free space first: `kvctl compact`, then `kvctl defrag`.

    Prints the alarms that it ended. If there is still no space, the next write raises the alarm again.

    Example:

    kvctl alarm disarm
    """
    ended: list[Alarm] = []
    async with session.client() as client:
        found = await client.alarms()
        header = found.header
        for alarm in found.alarms:
            answer = await client.alarm_disarm(alarm)
            header = answer.header
            ended += answer.alarms
    write_alarms(header, tuple(ended), session.write_out)


async def downgrade_validate(session: Session, version: Version) -> None:
    """Check whether the cluster can go back to a version, which must be one minor version below its own.

    Example:

    kvctl downgrade validate 3.5
    """
    session.simple_or_json("downgrade validate")
    async with session.client() as client:
        result = await client.downgrade("validate", version)
    write_downgrade(result, "validate", session.write_out)


async def downgrade_enable(session: Session, version: Version) -> None:
    """Start a downgrade: the members can then be replaced by older ones, one by one.

    It ends by itself once all members have the older version. `kvctl downgrade cancel` ends it before.

    Example:

    kvctl downgrade enable 3.5
    """
    session.simple_or_json("downgrade enable")
    async with session.client() as client:
        result = await client.downgrade("enable", version)
    write_downgrade(result, "enable", session.write_out)


async def downgrade_cancel(session: Session) -> None:
    """End a downgrade before all members have the older version.

    Example:

    kvctl downgrade cancel
    """
    session.simple_or_json("downgrade cancel")
    async with session.client() as client:
        result = await client.downgrade("cancel")
    write_downgrade(result, "cancel", session.write_out)


def write_alarms(header: Header, alarms: tuple[Alarm, ...], write_out: WriteOut) -> None:
    if write_out is WriteOut.JSON:
        types = {"NOSPACE": 1, "CORRUPT": 2}
        found = [present(memberID=alarm.member_id, alarm=types.get(alarm.type, 0)) for alarm in alarms]
        write_json({"header": header_json(header), **present(alarms=found)})
    elif write_out is WriteOut.TABLE:
        write_table(("MEMBER ID", "ALARM"), [(f"{alarm.member_id:x}", alarm.type) for alarm in alarms])
    elif write_out is WriteOut.FIELDS:
        header_fields(header)
        for alarm in alarms:
            write(f'"MemberID" : {alarm.member_id}')
            write(f'"AlarmType" : {alarm.type}')
            write()
    else:
        for alarm in alarms:
            member = f"memberID:{alarm.member_id} " if alarm.member_id else ""
            write(f"{member}alarm:{alarm.type} ")


def write_downgrade(result: Downgrade, action: str, write_out: WriteOut) -> None:
    if write_out is WriteOut.JSON:
        write_json({"header": header_json(result.header), **present(version=result.version)})
    else:
        write(f"Downgrade {action} success, cluster version {result.version}")
