"""Plans the edits that make stored keys equal to a source, or to their own past."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from kvstore.kvctl.applying.edits import Edit, compare
from kvstore.kvctl.copying import KeyRange
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import quote

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.history import Differences


@dataclass(slots=True)
class Plan:
    keys: KeyRange
    revision: int  # the revision at which the stored keys were read
    count: int  # how many keys the range had then
    edits: list[Edit] = field(default_factory=list)  # in key order
    skipped: Counter[str] = field(default_factory=Counter)  # the number of keys that differ but stay, by reason

    def add(self, edit: Edit) -> None:
        if reason := edit.skip_reason:
            self.skipped[reason] += 1
        else:
            self.edits.append(edit)


async def plan_puts(client: Client, prefix: bytes, puts: Iterable[Edit]) -> Plan:
    """Plan to have exactly these keys under the prefix."""
    keys = KeyRange.of_prefix(prefix)
    stored = await client.get(*keys, count_only=True)
    plan = Plan(keys, stored.header.revision, stored.count)
    with_ttls = bool(await client.find_ttl(prefix))
    async for edit in compare(client, keys, plan.revision, puts, with_ttls=with_ttls):
        if not edit.changes_nothing:
            plan.add(edit)
    plan.edits.sort(key=lambda edit: edit.key)
    return plan


async def plan_past(client: Client, keys: KeyRange, since: dict[str, Any]) -> tuple[Plan, Differences]:
    """Plan to undo everything since `from_revision` or `from_time`. Also return the diff, which names that point."""
    diff = await client.diff(*keys, **since, partial=True)  # only messages can be missing, and they are skipped
    stored = await client.get(*keys, revision=diff.to_revision, count_only=True)
    plan = Plan(keys, diff.to_revision, stored.count)
    async for change in diff:
        plan.add(
            Edit(
                change.key,
                before=change.after,
                after=change.before,
                before_ttl=change.after_ttl,
                after_ttl=change.before_ttl,
            )
        )

    for edit in plan.edits:
        if edit.after and edit.after.erased:
            raise Failure(
                f"the value that {quote(edit.key)} had at that point has been erased, and nothing was restored: "
                "choose another point, or a prefix without this key"
            )
    return plan, diff
