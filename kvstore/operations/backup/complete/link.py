"""Estimates the speed of an object store from past requests, in order to choose the timeouts of later ones.

    small requests show the latency, and set the *base timeout*
    large requests show the bandwidth, and set the *window*: the bytes that can be uploaded in WINDOW_SECONDS

For example, an upload of 4 MiB takes one second, so the window becomes 8 MiB. With a base timeout of 4 seconds, a
request of up to 4 MiB then gets 4 seconds, and a request of 16 MiB gets 16 seconds.
"""

from typing import Final, final

TIMEOUT_SECONDS_MIN: Final = 4.0
TIMEOUT_SECONDS_MAX: Final = 64.0
_TIMEOUT_MARGIN: Final = 4  # the base timeout is this many times the duration of the last small request

WINDOW_SECONDS: Final = 2.0
WINDOW_BYTES_MIN: Final = 16 << 10
WINDOW_BYTES_MAX: Final = 16 << 20  # also bounds the memory that log shipping uses
_WINDOW_BYTES_INITIAL: Final = 1 << 20
_WINDOW_SHRINK_FACTOR: Final = 4
_MEASURED_SECONDS_MIN: Final = 0.5  # a faster upload counts as this long, so that the window grows gradually


@final
class Link:
    """The estimated speed. There is no lock, because an update that is lost between threads does no harm."""

    def __init__(self) -> None:
        self.window = _WINDOW_BYTES_INITIAL
        self._base_timeout = TIMEOUT_SECONDS_MIN

    @property
    def _large_request_bytes(self) -> float:
        """The size from which a request counts as large."""
        return self.window / 2

    def timeout_for(self, size: int) -> float:
        """Return the seconds that a request may take to send `size` bytes."""
        return self._base_timeout * max(1.0, size / self._large_request_bytes)

    def succeeded(self, size: int, seconds: float) -> None:
        if size >= self._large_request_bytes:
            self._set_window(size * WINDOW_SECONDS / max(seconds, _MEASURED_SECONDS_MIN))
        else:
            self._set_base_timeout(_TIMEOUT_MARGIN * seconds)

    def timed_out(self, size: int) -> None:
        """Give later requests of this size more time."""
        if size >= self._large_request_bytes:
            self.large_request_timed_out()
        else:
            self._double_base_timeout()

    def large_request_timed_out(self) -> None:
        """Shrink the window if possible. A longer base timeout lasts only until a small request succeeds."""
        if self.window > WINDOW_BYTES_MIN:
            self._set_window(self.window / _WINDOW_SHRINK_FACTOR)
        else:
            self._double_base_timeout()

    def _double_base_timeout(self) -> None:
        self._set_base_timeout(2 * self._base_timeout)

    def _set_base_timeout(self, seconds: float) -> None:
        self._base_timeout = min(max(seconds, TIMEOUT_SECONDS_MIN), TIMEOUT_SECONDS_MAX)

    def _set_window(self, size: float) -> None:
        self.window = int(min(max(size, WINDOW_BYTES_MIN), WINDOW_BYTES_MAX))
