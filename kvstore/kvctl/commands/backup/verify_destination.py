"""`kvctl backup verify` for a whole --backup-dir or --backup-url, such as s3://backups/prod.

Such a destination has backup files and timelines. A timeline is the shipped history of one cluster: base backups, and
the log that follows them. The catalog lists the timelines.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Final

from kvstore.cli.progress import Progress
from kvstore.common.times import shown_ns
from kvstore.kvctl.commands.backup.destination import ambiguity_warning
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import escaped, say, write, write_json
from kvstore.operations.backup.complete.archive import list_backups
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.catalog import Catalog, Summary, read_catalog
from kvstore.operations.backup.complete.drivers import BucketError
from kvstore.operations.backup.complete.verify import Findings, Verifier

PROBLEMS_SHOWN: Final = 20


@dataclass(frozen=True, slots=True)
class _RestorablePeriod:
    timeline: str
    from_ns: int
    to_ns: int


def verify_destination(
    context: Context, destination: str, encryption_keys: Sequence[bytes], *, is_deep: bool, delete_corrupt: bool
) -> None:
    """Verify all backup files and timelines in a folder, or one timeline. Raises BackupError, Failure."""
    bucket = Bucket(destination)
    catalog = read_catalog(destination)
    verifier, periods = _verify_all(bucket, catalog, encryption_keys, is_deep=is_deep)
    _notify_members(verifier, catalog, delete_corrupt=delete_corrupt)

    findings = verifier.findings
    if warning := ambiguity_warning(catalog):
        findings.warnings.append(warning)
    _show_findings(context, bucket.location, periods, findings)

    if findings.problems:
        raise Failure(
            f"{escaped(bucket.location)} has {len(findings.problems)} problems; -w json lists them all. "
            "Running members take a new base backup if one is needed, and --delete-corrupt then removes corrupt files. "
            "If a timeline's cluster is gone, restore it first, or delete the timeline's folder"
        )


def _verify_all(
    bucket: Bucket, catalog: Catalog, encryption_keys: Sequence[bytes], *, is_deep: bool
) -> tuple[Verifier, list[_RestorablePeriod]]:
    """Read every file. Return the verifier, which has collected the findings, and the periods that can be restored."""
    files = list_backups(bucket)
    timelines = _selected_timelines(catalog)
    if not files and not timelines:
        raise Failure(f"{escaped(bucket.location)} has no backups and no shipped log")

    total_bytes = sum(file.size for file in files) + sum(timeline.size for timeline in timelines)
    periods: list[_RestorablePeriod] = []
    with Progress("verify", total_bytes, in_bytes=True) as progress:
        verifier = Verifier(encryption_keys, is_deep=is_deep, on_progress=progress.advance)
        for file in files:
            verifier.backup_file(bucket, file)
        for timeline in timelines:
            intact_spans = verifier.timeline(catalog, timeline)
            periods += [_RestorablePeriod(timeline.name, span.base.time, span.end.time) for span in intact_spans]
    return verifier, periods


def _selected_timelines(catalog: Catalog) -> Sequence[Summary]:
    """Return all timelines, unless the user has named the folder of a single one."""
    return [catalog.choose()] if catalog.named else catalog.timelines


def _notify_members(verifier: Verifier, catalog: Catalog, *, delete_corrupt: bool) -> None:
    """Mark the corrupt files in the destination, where the members see the marks, or delete those files."""
    try:
        verifier.publish(catalog, deletes=delete_corrupt)
    except BucketError as error:
        warning = f"the members were not told the result; repeat this with write permission: {error}"
        verifier.findings.warnings.append(warning)


def _show_findings(context: Context, location: str, periods: list[_RestorablePeriod], findings: Findings) -> None:
    if context.is_json:
        restorable = [asdict(period) for period in periods]
        write_json({"destination": location, "restorable": restorable, **asdict(findings)})
        return

    for period in periods:
        write(f"{escaped(period.timeline)}: restorable from {shown_ns(period.from_ns)} to {shown_ns(period.to_ns)}")
    write(f"Verified {findings.files} files in {escaped(location)}")
    for warning in findings.warnings:
        say(f"Warning: {escaped(warning)}")
    for problem in findings.problems[:PROBLEMS_SHOWN]:
        say(escaped(problem))
