"""The limits on the memory and the time that watches may use."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchLimits:
    response_bytes_max: int = 1536 * 1024  # --max-request-bytes; larger responses are split into fragments
    stream_bytes_max: int = 4 * 1024 * 1024  # with more bytes queued, a stream's watchers become unsynced
    stream_bytes_resume: int = 512 * 1024  # a stream's watchers catch up once fewer bytes are queued
    watches_per_stream_max: int = 100_000
    deliveries_max: int = 2_000  # maximum responses per `notify` (about 5 ms); other watchers become unsynced
    recent_bytes_max: int = 8 * 1024 * 1024  # maximum size of the recent events kept in memory for catching up
    recent_events_max: int = 5_000  # maximum events kept in memory; a watcher scans them in one go (about 2 ms)
    catch_up_bytes: int = 512 * 1024  # bytes of events sent to a watcher per catch-up slice
    # A catch-up slice scans about this many revisions of the log, so that a long search cannot delay other watchers.
    catch_up_revisions: int = 10_000
    progress_seconds: float = 600.0  # --watch-progress-notify-interval
