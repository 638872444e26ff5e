"""Flags that keep the Raft log short, so that a lagging member soon needs a snapshot."""

FLAGS = [
    "--snapshot-count=40",
    "--snapshot-catchup-entries=10",
    "--snapshot-catchup-bytes=20000",
    "--log-segment-bytes=30000",
]
