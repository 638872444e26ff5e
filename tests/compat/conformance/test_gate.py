"""Tests the relay's frame counter with frames split at every byte."""

from tests.compat.conformance.gate import FrameCounter


def frame(kind: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + bytes([kind, 0]) + b"\x00\x00\x00\x01" + payload


def test_data_frames_are_counted_wherever_the_stream_is_split() -> None:
    # SETTINGS, an empty SETTINGS, HEADERS, two messages, and an empty DATA frame that closes the stream
    stream = (
        frame(4, b"s" * 18) + frame(4, b"") + frame(1, b"h" * 30) + frame(0, b"one") + frame(0, b"two") + frame(0, b"")
    )
    for size in range(1, len(stream) + 1):
        counter = FrameCounter()
        for start in range(0, len(stream), size):
            counter.feed(stream[start : start + size])
        assert counter.count == 2, f"cut every {size} bytes"
