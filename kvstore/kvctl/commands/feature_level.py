"""`kvctl feature-level`: show or raise the cluster's feature level."""

from typing import Annotated

import typer

from kvstore.client.errors import Unavailable, Unimplemented
from kvstore.kvctl.failures import ExitCode, Failure
from kvstore.kvctl.session import SimpleOrJson


async def feature_level(
    session: SimpleOrJson,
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

    From level 3 on, kvctl and the Python client retry writes when a member fails, without applying any twice.

    Examples:

    kvctl feature-level

    kvctl feature-level --raise
    """
    try:
        level = await (session.client.raise_feature_level() if raise_ else session.client.feature_level())
    except Unimplemented:
        raise Failure("this member is etcd, or too old for `kvctl feature-level`: upgrade it") from None
    except Unavailable as error:
        if not error.outcome_unknown:
            raise
        step = "check the members with `kvctl peers`, and run this command again"
        raise Failure(f"{error.message}; {step}", ExitCode.UNAVAILABLE) from None
    session.show({"level": level}, f"feature level: {level}")
