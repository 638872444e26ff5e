"""`kvctl check`: compare the keys of all members, and repair those that differ.

The members hash one range of keys, called a part, per request. This module combines each member's results.
"""

import sys
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Any, Final
from zlib import crc32

import typer

from kvstore.errors import FUTURE_REVISION
from kvstore.kvctl.context import Context, NoFields
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import base64_text, escaped, quote, say
from kvstore.kvctl.tables import show_table

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.pb.peer_pb2 import CheckResponse


REPAIR_SECONDS: Final = 600.0  # long, because the healthy members are compared before the repair starts
PART_SECONDS: Final = 60.0  # the timeout for comparing one part of the keys
WRONG_KEYS_SHOWN: Final = 10
TITLES: Final = ("member", "hash", "revision", "compact_revision", "wrong", "alarm", "error")
_NO_MEMBER: Final = 0  # in an alarm, if the corrupt member is unknown
_CHOOSE: Final = (
    "compare `kvctl get --consistency=s` of each member, then run `kvctl check --repair --from GOOD_MEMBER`"
)


@dataclass(slots=True)
class _MemberReport:
    """The result for one member. `findings` is empty for a healthy member, and otherwise has some of these entries:

    wrong: the first keys in which the member differs from the majority.
    alarm: "CORRUPT", if the member has that alarm.
    error: why the member could not be compared.
    """

    name: str
    hash: int = 0  # the combined hash of all parts that have been compared so far
    revision: int = 0
    compact_revision: int = 0
    tasks_hash: int | None = None
    findings: dict[str, Any] = field(default_factory=dict)

    @property
    def was_compared(self) -> bool:
        return "error" not in self.findings

    @property
    def lacks_revision(self) -> bool:
        """Whether the same log has brought this member to a lower revision than the one that has run the check."""
        return self.findings.get("error") == FUTURE_REVISION.message

    @property
    def is_corrupt(self) -> bool:
        if "wrong" in self.findings:
            return True
        # An alarm counts only if the member responded. Otherwise the member may already be down for a repair, which
        # must not be started twice.
        return "alarm" in self.findings and (self.was_compared or self.lacks_revision)

    @property
    def was_fully_compared(self) -> bool:
        return self.was_compared and self.tasks_hash is not None

    def agrees_with(self, other: _MemberReport) -> bool:
        return (self.hash, self.tasks_hash) == (other.hash, other.tasks_hash)

    def add_hash(self, part_hash: int) -> None:
        self.hash = crc32(part_hash.to_bytes(4, "big"), self.hash)

    def add_wrong_keys(self, keys: Iterable[bytes]) -> None:
        all_keys = [*self.findings.get("wrong", []), *keys]
        self.findings["wrong"] = all_keys[:WRONG_KEYS_SHOWN]

    def row(self) -> dict[str, Any]:
        """Return the values to print, by their column titles."""
        row: dict[str, Any] = {"member": self.name}
        if self.was_compared:  # otherwise some keys were not hashed, and the hash is meaningless
            row.update(hash=self.hash, revision=self.revision, compact_revision=self.compact_revision)
        return row | self.findings


async def check(
    context: NoFields,
    repair: Annotated[bool, typer.Option("--repair", help="Repair each corrupt member from a healthy one.")] = False,
    source: Annotated[
        str, typer.Option("--from", metavar="NAME", help="With --repair: the member whose data is right.")
    ] = "",
) -> None:
    """Compare the keys of all members at one revision, and print the members and first keys that differ.

    Data is correct if a majority of the voters and a majority of all members have it. Members keep serving, and each
    uses up to half a core for the check. The exit code is 1 if members differ or could not be compared. For load tests,
    see `kvctl check perf` and `check datascale`.

    A member with a CORRUPT alarm also counts as corrupt, because the periodic check compares more than keys.

    With --repair, a corrupt member stops serving until it has copied a healthy member's data, and its alarm is cleared.
    Without a majority, name the good member with --from. Each such call repairs one member that differs from it.

    Examples:

    kvctl check -w table

    kvctl check --repair

    kvctl check --repair --from m1
    """
    if source and not repair:
        raise usage("--from needs --repair")
    reports, disputed_keys = await _compare_members(context.client, with_tasks=bool(source))
    alarmed = {alarm.member_id for alarm in (await context.client.alarms()).alarms if alarm.type == "CORRUPT"}
    for member_id in alarmed & reports.keys():
        reports[member_id].findings["alarm"] = "CORRUPT"
    if source:
        _print_members(context, [report.row() for report in reports.values()])
        await _repair_one_from(context.client, source, reports)
        return

    corrupt_ids = [member_id for member_id, report in reports.items() if report.is_corrupt]
    if repair:
        await _repair(context.client, corrupt_ids)
    _print_members(context, [report.row() for report in reports.values()])

    if disputed_keys:
        raise Failure(f"the members' data differs, and no majority agrees on {_cell_text(disputed_keys)}: {_CHOOSE}")
    if corrupt_ids:
        if repair:
            say("the corrupt members are being repaired; `kvctl check` shows when the repair is done")
            return
        raise Failure("the members' data differs: `kvctl check --repair` repairs the corrupt members")
    if not all(report.was_compared for report in reports.values()):
        raise Failure("not every member could be compared")
    if _NO_MEMBER in alarmed:
        raise Failure(f"the keys agree, but the last periodic check found no majority: {_CHOOSE}")
    if context.is_for_people:
        say("the keys agree; only the periodic check (--corrupt-check-time) also compares tasks, users and leases")


async def _repair_one_from(client: Client, name: str, reports: dict[int, _MemberReport]) -> None:
    """Repair one member that differs from the named one. Repairing several at once could cost the quorum."""
    matches = [member_id for member_id, report in reports.items() if name in (report.name, f"{member_id:x}")]
    if len(matches) != 1:
        raise Failure(f"{name} does not name exactly one member; see `kvctl member list`")
    source = reports[matches[0]]
    compared = {member_id: report for member_id, report in reports.items() if report.was_fully_compared}
    if source.lacks_revision:
        raise Failure(f"{name} has a lower revision than the member that has responded; give only its --endpoints")
    if not source.was_fully_compared:
        raise Failure(f"{name} could not be compared")

    differing = [member_id for member_id, report in compared.items() if not report.agrees_with(source)]
    differing += [member_id for member_id, report in reports.items() if report.lacks_revision]
    if differing:
        await _repair(client, differing[:1], source=matches[0])
        say(f"{reports[differing[0]].name} is being repaired; repeat this when it serves again, until all agree")
    elif len(compared) < len(reports):
        raise Failure("not every member could be compared")
    else:
        for alarm in (await client.alarms()).alarms:
            if (alarm.type, alarm.member_id) == ("CORRUPT", _NO_MEMBER):
                await client.alarm_disarm(alarm)
        say(f"all members agree with {name}")


def _print_members(context: Context, rows: Iterable[dict[str, Any]]) -> None:
    document = []
    texts = []
    for row in rows:
        wrong_keys = [base64_text(key) for key in row.get("wrong", [])]
        document.append(row | {"wrong": wrong_keys})
        texts.append({title: _cell_text(value) for title, value in row.items()})
    write_labelled(context, document, texts, TITLES)


def write_labelled(context: Context, document: Any, rows: list[dict[str, str]], titles: Iterable[str]) -> None:
    """Print rows, each a dict from column title to text. A table omits the columns that no row has."""
    if context.is_for_people:
        used = [title for title in titles if any(title in row for row in rows)]
        show_table(context, [title.upper() for title in used], [[row.get(title, "") for title in used] for row in rows])
    else:
        context.show(document, *map(_labelled_line, rows))


def _labelled_line(row: dict[str, str]) -> str:
    return ", ".join(f"{title}: {text}" for title, text in row.items())


async def _compare_members(client: Client, with_tasks: bool) -> tuple[dict[int, _MemberReport], list[bytes]]:
    """Return the reports by member ID, and the keys on which no majority agrees."""
    reports: dict[int, _MemberReport] = {}
    disputed_keys: list[bytes] = []
    async for part in _request_parts(client, with_tasks):
        disputed_keys += part.disputed
        for result in part.members:
            name = result.member.name or f"{result.member.ID:x}"
            report = reports.setdefault(result.member.ID, _MemberReport(name))
            report.add_hash(result.hash)
            report.revision = part.revision
            report.compact_revision = part.compact_revision
            if result.HasField("tasks_hash"):
                report.tasks_hash = result.tasks_hash
            if result.wrong:
                report.add_wrong_keys(result.wrong)
            if result.error:
                report.findings["error"] = result.error
    return reports, disputed_keys


async def _request_parts(client: Client, with_tasks: bool) -> AsyncIterator[CheckResponse]:
    """Yield the result of each part, and show the progress. All parts are compared at the revision of the first."""
    from kvstore.pb.peer_pb2 import CheckRequest

    request = CheckRequest(with_tasks=with_tasks)  # from the first key, at the current revision
    while True:
        part = await client._calls.read(lambda endpoint: endpoint.peers.Check, request, PART_SECONDS)
        yield part
        if not part.next_key:
            break
        _show_progress(f"compared up to {quote(part.next_key[:60])}")
        request = CheckRequest(key=part.next_key, revision=part.revision)
    _show_progress("")  # clears the line


def _show_progress(text: str) -> None:
    """Replace the terminal's current line with the text."""
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)


async def _repair(client: Client, members: list[int], source: int = 0) -> None:
    from kvstore.pb.peer_pb2 import RepairRequest

    for member in members:
        request = RepairRequest(member=member, source=source)
        await client._calls.repeat(lambda endpoint: endpoint.peers.Repair, request, REPAIR_SECONDS)


def _cell_text(value: Any) -> str:
    return " ".join(map(quote, value)) if isinstance(value, list) else escaped(str(value))
