"""The limits on the memory and the time that watches may use."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchLimits:
    response_bytes_max: int = 1536 * 1024  # --max-request-bytes; larger responses are split into fragments
    stream_bytes_max: int = 4 * 1024 * 1024  # with more queued, the watchers of a stream become unsynced
    stream_bytes_resume: int = 512 * 1024  # with less queued, they catch up
    watches_per_stream_max: int = 100_000
    deliveries_max: int = 2_000  # responses per `notify`, which take about 5 ms; further watchers become unsynced
    recent_bytes_max: int = 8 * 1024 * 1024  # the size of the newest events that are kept in memory for catching up
    recent_events_max: int = 5_000  # their number; a watcher scans all of them at once, which takes about 2 ms
    catch_up_bytes: int = 512 * 1024  # the events in one catch-up slice of one watcher
    catch_up_revisions: int = 10_000  # the revisions in that slice, so that a quiet range does not delay other watchers
    progress_seconds: float = 600.0  # --watch-progress-notify-interval
