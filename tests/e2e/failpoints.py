"""The failpoints that ordinary writes do not reach, grouped by what reaches them."""

# Failpoints of a snapshot transfer: on a follower that provides its state, on the sending leader, and on the receiver.
HELPER = ["stateBeforeRead"]
SENDER = ["snapshotBeforeCheckpoint", "snapshotAfterCheckpoint", "snapshotBeforeSendPiece"]
RECEIVER = [
    "catchUpBeforeOpen",
    "snapshotBeforeWrite",
    "snapshotBeforeFinish",
    "raftBeforeSnapshotInstall",
    "raftBeforeLogReset",
    "raftAfterSnapshotInstall",
]
MEMBERSHIP = ["memberBeforePropose", "memberBeforeApply"]
LEASES = ["leaseBeforeRenew", "leaseBeforeRevoke"]
ERASING = ["eraseBeforeBatch", "eraseBeforeScrub", "eraseBeforeFinish"]  # covered by test_erasing.py
