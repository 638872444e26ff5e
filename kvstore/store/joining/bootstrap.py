"""Bootstraps a cluster with --bootstrap-expect. All initial members list all of their addresses in --join.

    poll       all initial members respond, and were started with the same addresses
    promise    the list of their names and addresses is on this member's disk; it will bootstrap no other cluster
    bootstrap  all have promised the same list

The result is one cluster or none, because two clusters would each need the promise of a member of the other. An initial
member that restarts keeps its promise. A member that has lost its promise has lost its disk, and a member that is not
on the list never makes one; both wait for the cluster and then join it.

A member list, and so a promise, has the form of --initial-cluster: "a=http://10.0.0.1:2380,b=http://10.0.0.2:2380". An
empty promise means that none has been made. A `Founder` is what a member tells the others about its settings and its
promise.
"""

import asyncio
import json
import secrets
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from pathlib import Path
from typing import Final, TypeAlias

import structlog

from kvstore.common.fsync import replace_durably
from kvstore.pb.peer_pb2 import Founder, MemberView
from kvstore.settings.config import ServerConfig
from kvstore.store.joining.auto_join import POLL_SECONDS, ServerFactory, look, serve_identity
from kvstore.store.joining.static_join import JoinRefused
from kvstore.store.membership.leader_calls import ChannelFactory
from kvstore.store.state.cluster.members import cluster_id, member_id

log = structlog.get_logger(__name__)

PROMISE_FILE: Final = "founding.json"
FORMAT: Final = 1  # the format version of PROMISE_FILE

BeforePromise: TypeAlias = Callable[[ServerConfig], Awaitable[None]]


class Action(Enum):
    WAIT = "wait"
    PROMISE = "promise"
    BOOTSTRAP = "found"
    JOIN = "join"
    REFUSE = "refuse"


@dataclass(frozen=True, slots=True)
class Step:
    action: Action
    text: str = ""  # the member list for PROMISE and BOOTSTRAP; otherwise the reason


async def agree_on_members(
    config: ServerConfig,
    channel_factory: ChannelFactory,
    server_factory: ServerFactory,
    before_promise: BeforePromise | None,
) -> ServerConfig | None:
    """Wait until all initial members have promised the same list, and return the settings with it as --initial-cluster.

    Returns None if there is an existing cluster to join. There is no timeout. Raises JoinRefused.
    """
    # The addresses in --join include this member's own. The ticket lets it recognise its own response.
    ticket = secrets.token_hex(16)
    own = own_founder(config)
    if own.promise and own.name not in dict(members_of(own.promise)):
        raise JoinRefused(f"this member has promised to bootstrap {own.promise}, where it has a different --name")

    logged_reason = ""
    async with serve_identity(config, server_factory, ticket, own):
        while True:
            views = await look(config.join, channel_factory)
            step = next_step(own, ticket, views, may_restore=config.backup_on_bootstrap == "restore")
            if step.action is Action.BOOTSTRAP:
                log.info("bootstrapping cluster", members=step.text)
                return _with_initial_members(config, step.text)
            if step.action is Action.JOIN:
                return None
            if step.action is Action.REFUSE:
                raise JoinRefused(step.text)
            if step.action is Action.PROMISE:
                if before_promise is not None:
                    await before_promise(config)
                _write_promise(config.data_dir, step.text)
                own.promise = step.text  # the peer port serves `own`, so the others now see the promise
                continue

            if step.text != logged_reason:
                logged_reason = step.text
                log.info("waiting to bootstrap the cluster", reason=logged_reason)
            await asyncio.sleep(POLL_SECONDS)


def own_founder(config: ServerConfig) -> Founder:
    """Return what this member tells the others, who may need it until the cluster exists."""
    return Founder(
        name=config.name,
        addresses=sorted(config.join),
        token=config.initial_cluster_token,
        promise=_read_promise(config.data_dir),
    )


def next_step(own: Founder, ticket: str, views: Mapping[str, MemberView], *, may_restore: bool = False) -> Step:
    """Decide the next step after polling the initial members. `views` has their responses by URL."""
    clusters = {view.cluster_id: url for url, view in views.items() if view.cluster_id}
    if clusters:
        return _step_beside_cluster(own, clusters, may_restore)
    if problem := _problem(own, ticket, views):
        return Step(Action.WAIT, problem)

    members = ",".join(sorted([f"{view.founder.name}={url}" for url, view in views.items()]))
    if not own.promise:
        return Step(Action.PROMISE, members)
    if own.promise != members:
        return Step(
            Action.WAIT,
            f"already promised to bootstrap {own.promise}, but now sees {members}; "
            "use an empty --data-dir for the new list",
        )

    undecided = [f"{view.founder.name} at {url}" for url, view in views.items() if view.founder.promise != members]
    if undecided:
        return Step(Action.WAIT, f"not promised yet by {', '.join(undecided)}: {members}")
    return Step(Action.BOOTSTRAP, members)


def _problem(own: Founder, ticket: str, views: Mapping[str, MemberView]) -> str:
    """Return why the initial members cannot agree on a list yet, or "" if they can."""
    missing = [url for url in own.addresses if url not in views]
    if missing:
        return f"no member is reachable at {', '.join(missing)}"
    for url, view in views.items():
        if list(view.founder.addresses) != list(own.addresses) or view.founder.token != own.token:
            return f"{url} was started with another --join, --bootstrap-expect or --initial-cluster-token"
    if ticket not in [view.ticket for view in views.values()]:
        return "this member is not an initial member and will join after the bootstrap"
    names = sorted([view.founder.name for view in views.values()])
    if len(set(names)) < len(names):
        return f"two of {', '.join(names)} have the same --name, or two addresses are the same"
    return ""


def _step_beside_cluster(own: Founder, clusters: Mapping[int, str], may_restore: bool) -> Step:
    """Decide the next step when some initial members already belong to a cluster.

    Normally the cluster id is derived from the promised member list. A restored cluster has a different id, so with
    `may_restore` any id is accepted here, and the restore checks it later.
    """
    if not own.promise:
        return Step(Action.JOIN)
    promised_id = cluster_id([member_id([url], own.token) for _, url in members_of(own.promise)])
    if promised_id in clusters or may_restore:
        return Step(Action.BOOTSTRAP, own.promise)  # the cluster exists, so all initial members have promised
    # If there are several clusters, the error message names only one of them.
    other_id, url = list(clusters.items())[-1]
    return Step(
        Action.REFUSE,
        f"this member has promised to bootstrap {own.promise}, but {url} belongs to another cluster, {other_id:x}; "
        "to join that cluster use an empty --data-dir",
    )


def members_of(promise: str) -> list[tuple[str, str]]:
    """Return the name and the URL of each member in a promised list."""
    members = []
    for member in promise.split(","):
        name, _, url = member.partition("=")
        members.append((name, url))
    return members


def _with_initial_members(config: ServerConfig, promise: str) -> ServerConfig:
    members = tuple(sorted((name, (url,)) for name, url in members_of(promise)))
    return replace(config, initial_cluster=members, initial_advertise_peer_urls=dict(members)[config.name])


def _read_promise(path: Path) -> str:
    try:
        fields = json.loads((path / PROMISE_FILE).read_text(encoding="utf-8"))
        if fields["format"] != FORMAT:
            raise JoinRefused(f"{path / PROMISE_FILE} was written by a newer version; run that version")
        return str(fields["initial_cluster"])
    except FileNotFoundError:
        return ""
    except (ValueError, KeyError, TypeError) as error:
        raise JoinRefused(f"{path / PROMISE_FILE} is corrupt ({error}); give an empty --data-dir") from error


def _write_promise(path: Path, promise: str) -> None:
    replace_durably(path / PROMISE_FILE, json.dumps({"format": FORMAT, "initial_cluster": promise}))
