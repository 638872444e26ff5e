"""`kvctl feature-level`: show or raise the cluster's feature level.

The feature level determines which features the members may use. It can rise only once all members support them.
"""

from typing import Annotated

import typer

from kvstore.client.errors import ClientError, Unavailable, Unimplemented, UpgradeRequired
from kvstore.common import levels
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.failures import ExitCode, Failure
from kvstore.kvctl.formats import say


async def feature_level(
    context: SimpleOrJson,
    raise_: Annotated[
        bool,
        typer.Option(
            "--raise",
            help="Raise the level to the newest. All members must be upgraded and running, and none can be rolled back "
            "afterwards. Requires root.",
        ),
    ] = False,
) -> None:
    """Show the cluster's feature level, or raise it after an upgrade.

    Below the newest level, it also says whether an older member or --hold-feature-level keeps the cluster there.

    Examples:

    kvctl feature-level

    kvctl feature-level --raise
    """
    try:
        if raise_:
            level = await context.client.raise_feature_level()
        else:
            level = await context.client.feature_level()
    except Unimplemented:
        raise Failure("this member is etcd, or too old for `kvctl feature-level`: upgrade it") from None
    except Unavailable as error:
        if not error.outcome_unknown:
            raise
        step = "check the members with `kvctl peers`, and run this command again"
        raise Failure(f"{error.message}; {step}", ExitCode.UNAVAILABLE) from None
    context.show({"level": level}, f"feature level: {level}")
    if level < levels.NEWEST:
        await _say_whether_level_is_held(context, level)


async def _say_whether_level_is_held(context: Context, level: int) -> None:
    """Report whether something, such as an older member or --hold-feature-level, keeps the level from rising."""
    try:
        await context.client.check_feature_level(level + 1)  # the members may run an older release than kvctl
    except UpgradeRequired as error:
        reason = error.message.rpartition(" yet: ")[2]  # the message has the form "cannot use ... yet: REASON"
        say(f"It cannot rise to {level + 1} yet: {reason}")
    except ClientError as error:
        say(f"Could not check whether the level is held: {error.message}")
    else:
        say("The level is not held. `--raise` raises it to the newest one that the members have.")
