"""The maintenance subcommands: compact, defrag, alarm and downgrade."""

from typing import Annotated, Literal

import typer

from kvstore.client.errors import ClientError
from kvstore.client.types import Alarm, Header
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.endpoints import Cluster, targets
from kvstore.kvctl.failures import ExitCode, Failure
from kvstore.kvctl.formats import present, write, write_fields, write_json, write_table
from kvstore.kvctl.printers import response_json, write_header_fields
from kvstore.kvctl.settings import WriteOut

Version = Annotated[str, typer.Argument(help="The target version, such as 3.5.")]


async def compact(
    context: Context,
    revision: Annotated[int, typer.Argument(help="The oldest revision to keep readable.")],
    physical: Annotated[
        bool,
        typer.Option(
            "--physical", help="Wait until the revisions that history does not retain are physically removed."
        ),
    ] = False,
) -> None:
    """Compact all revisions below REVISION.

    get and watch can no longer read them. `kvctl history` can, for as long as the retention policy keeps them.

    Example:

    kvctl compact 1200
    """
    await context.client.compact(revision, physical=physical)
    write(f"compacted revision {revision}")


async def defrag(context: SimpleOrJson, cluster: Cluster = False) -> None:
    """Return freed disk space to the file system, one member at a time.

    This takes seconds for a few gigabytes. A kvstore member keeps serving in the meantime; an etcd member does not.

    Example:

    kvctl defrag --cluster --command-timeout=60s
    """
    failed = []
    urls = await targets(context, cluster)
    for url in urls:
        async with context.new_client((url,)) as client:
            try:
                await client.defragment(url, timeout=context.settings.command_timeout)
            except ClientError as error:
                failed.append(f"{url}: {error.message}")
                continue
        if context.write_out is WriteOut.SIMPLE:
            write(f"Finished defragmenting etcd member[{url}]")
    if failed:
        text = f"{len(failed)} of {len(urls)} members were not defragmented ({'; '.join(failed)})"
        raise Failure(f"{text}; try again, with a longer --command-timeout", ExitCode.ERROR)
    context.show({})  # prints only with -w json


async def alarm_list(context: Context) -> None:
    """List the alarms: NOSPACE if a member has exceeded its quota, CORRUPT if its data is corrupt.

    Example:

    kvctl alarm list -w table
    """
    active = await context.client.alarms()
    write_alarms(active.header, active.alarms, context.write_out)


async def alarm_disarm(context: Context) -> None:
    """Clear all alarms, so that writes are accepted again.

    Free space first with `kvctl compact` and `kvctl defrag`, or the next write raises NOSPACE again. The command prints
    the alarms that it cleared.

    Example:

    kvctl alarm disarm
    """
    cleared: list[Alarm] = []
    active = await context.client.alarms()
    header = active.header
    for alarm in active.alarms:
        response = await context.client.alarm_disarm(alarm)
        header = response.header
        cleared += response.alarms
    write_alarms(header, tuple(cleared), context.write_out)


async def downgrade_validate(context: SimpleOrJson, version: Version) -> None:
    """Check whether the cluster can be downgraded to a version, which must be one minor version lower.

    Example:

    kvctl downgrade validate 3.6
    """
    await _downgrade(context, "validate", version)


async def downgrade_enable(context: SimpleOrJson, version: Version) -> None:
    """Start a downgrade, so that members can be replaced with the older version one by one.

    The downgrade completes when all members run the older version. `kvctl downgrade cancel` cancels it.

    Example:

    kvctl downgrade enable 3.6
    """
    await _downgrade(context, "enable", version)


async def downgrade_cancel(context: SimpleOrJson) -> None:
    """Cancel a downgrade that is in progress.

    Example:

    kvctl downgrade cancel
    """
    await _downgrade(context, "cancel")


async def _downgrade(context: Context, action: Literal["validate", "enable", "cancel"], version: str = "") -> None:
    result = await context.client.downgrade(action, version)
    line = f"Downgrade {action} success, cluster version {result.version}"
    context.show(response_json(result.header, version=result.version), line)


def write_alarms(header: Header, alarms: tuple[Alarm, ...], write_out: WriteOut) -> None:
    if write_out is WriteOut.JSON:
        types = {"NOSPACE": 1, "CORRUPT": 2}  # the numbers of etcd's enum
        documents = [present(memberID=alarm.member_id, alarm=types.get(alarm.type, 0)) for alarm in alarms]
        write_json(response_json(header, alarms=documents))
    elif write_out is WriteOut.TABLE:
        write_table(("MEMBER ID", "ALARM"), [(f"{alarm.member_id:x}", alarm.type) for alarm in alarms])
    elif write_out is WriteOut.FIELDS:
        write_header_fields(header)
        for alarm in alarms:
            write_fields(MemberID=alarm.member_id, AlarmType=alarm.type)
            write()
    else:
        for alarm in alarms:
            member = f"memberID:{alarm.member_id} " if alarm.member_id else ""
            write(f"{member}alarm:{alarm.type} ")
