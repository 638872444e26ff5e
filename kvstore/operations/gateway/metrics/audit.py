"""Metrics of the audit stream. They are 0 while it is off."""

from collections.abc import Iterable

from kvstore.audit_log.stream import AuditStream
from kvstore.operations.gateway.metrics.families import Metric, counter, gauge


def audit_metrics(stream: AuditStream | None) -> Iterable[Metric]:
    written = dropped = refused = 0
    is_failing = False
    if stream is not None:
        written = stream.written
        dropped = stream.dropped
        refused = stream.refused
        is_failing = stream.is_failing

    yield counter("kvstore_audit_events_written_total", "Events written to --audit-log.", written)
    yield counter("kvstore_audit_events_dropped_total", "Events that could not be written to --audit-log.", dropped)
    yield counter("kvstore_audit_requests_refused_total", "Requests refused while --audit-log failed.", refused)
    yield gauge("kvstore_audit_failing", "Whether --audit-log cannot be written, or is read too slowly.", is_failing)
