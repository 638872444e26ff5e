import os
from typing import Annotated

import typer

from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import flush
from kvstore.kvctl.printers import write_result
from kvstore.kvctl.session import Session
from kvstore.kvctl.signals import stopping, unless, until


async def elect(
    session: Session,
    name: Annotated[
        str, typer.Argument(help="Name of the election. The leader and the other candidates each have a key NAME/...")
    ],
    proposal: Annotated[str | None, typer.Argument(help="What to publish as the leader, such as an address.")] = None,
    listen: Annotated[bool, typer.Option("--listen", "-l", help="Only watch: print each leader's proposal.")] = False,
) -> None:
    """Take part in an election and lead until Ctrl-C, or watch who leads.

    Users of `etcdctl elect` take part in the same election.

    Examples:

    kvctl elect scheduler 10.0.0.1:8080

    kvctl elect scheduler --listen
    """
    session.no_table("elect")
    if listen == (proposal is not None):
        raise usage("elect: give either a proposal or --listen")
    if proposal is None:
        await observe(session, os.fsencode(name))
    else:
        await campaign(session, os.fsencode(name), os.fsencode(proposal))


async def campaign(session: Session, name: bytes, proposal: bytes) -> None:
    with stopping() as stopped:
        async with session.client() as client, client.election(name) as election:
            await unless(stopped, election.campaign(proposal))
            write_result(await client.get(election.key), session.write_out)
            flush()
            if not await until(stopped, election.lost()):
                raise Failure("the cluster did not hear from kvctl in time: another candidate may lead by now")


async def observe(session: Session, name: bytes) -> None:
    from kvstore.client import lock_queue

    async with session.client() as client:
        async for found in lock_queue.observe(client, name):
            write_result(found, session.write_out)
            flush()
