"""Asks several endpoints the same question at once, and returns their answers in the given order."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, TypeAlias, TypeVar

import typer

from kvstore.client.errors import ClientError, Unavailable
from kvstore.kvctl.failures import ExitCode, Failure, explain
from kvstore.kvctl.session import Session

if TYPE_CHECKING:
    from kvstore.client import Client


R = TypeVar("R")

Cluster: TypeAlias = Annotated[
    bool, typer.Option("--cluster", help="Ask all members of the cluster, not only --endpoints.")
]


async def targets(session: Session, cluster: bool) -> tuple[str, ...]:
    if not cluster:
        return session.settings.endpoints
    async with session.client() as client:
        # Not linearizable, so that it works without a leader.
        found = await client.member_list(linearizable=False)
    return tuple(url for member in found.members for url in member.client_urls)


async def ask_each(
    session: Session, urls: tuple[str, ...], question: Callable[["Client", str], Awaitable[R]]
) -> list[tuple[str, R | ClientError]]:
    async with session.client(urls) as client:

        async def ask(url: str) -> R | ClientError:
            try:
                return await question(client, url)
            except ClientError as error:
                return error

        return list(zip(urls, await asyncio.gather(*map(ask, urls)), strict=True))


async def complain(session: Session, what: str, answers: list[tuple[str, R | ClientError]]) -> None:
    """If endpoints have failed, name them and end the command. what: they were asked for."""
    failed = [(url, answer) for url, answer in answers if isinstance(answer, ClientError)]
    for url, error in failed:
        print(f"Failed to get the {what} of endpoint {url} ({await session.reason(error, url)})", file=sys.stderr)
    for _, error in failed:
        if not isinstance(error, Unavailable):  # the member has answered: it refuses the request
            raise explain(error)
    if failed:
        text = f"{len(failed)} of {len(answers)} endpoints did not answer; start them, or correct --endpoints"
        raise Failure(text, ExitCode.UNAVAILABLE)
