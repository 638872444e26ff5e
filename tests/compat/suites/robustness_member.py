"""Runs kvstore-etcd for etcd's robustness test: it serves gofail's HTTP protocol, and keeps removed log segments.

This program lives in the tests, so that no installed member can be made to fail over the network.
"""

import os
import re
import shutil
import sys
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from kvstore.cli import etcd
from kvstore.common import failpoints

KEPT = "removed-log"  # the folder, beside the log, for copies of the segments that the member has removed

# Maps each of etcd's failpoints to the closest one in kvstore.
POINTS = {
    "raftBeforeLeaderSend": "raftBeforeLeaderSend",
    "raftBeforeFollowerSend": "raftBeforeFollowerSend",
    "raftBeforeSave": "raftBeforeSave",
    "raftAfterSave": "raftAfterSave",
    "beforeApplyOneConfChange": "memberBeforeApply",
    "beforeSendWatchResponse": "watchBeforeSync",
    # A write to the store
    "beforeStartDBTxn": "applyBeforeBatch",
    "afterStartDBTxn": "applyBeforeCommit",
    "commitBeforePreCommitHook": "storeBeforeWrite",
    "commitAfterPreCommitHook": "storeAfterWrite",
    "beforeWritebackBuf": "applyAfterCommit",
    "afterWritebackBuf": "watchBeforeNotify",
    "beforeCommit": "flushBefore",
    "afterCommit": "flushAfter",
    "defragBeforeCopy": "defragBeforeMerge",
    "defragBeforeRename": "defragWhileMerging",
    # A compaction is recorded by apply, and its rows are deleted later.
    "compactBeforeCommitScheduledCompact": "applyBeforeCommit",
    "compactAfterCommitScheduledCompact": "compactBeforeBatch",
    "compactBeforeCommitBatch": "compactBeforeBatch",
    "compactAfterCommitBatch": "compactAfterBatch",
    "compactBeforeSetFinishedCompact": "compactBeforeFinish",
    "compactAfterSetFinishedCompact": "compactAfterBatch",
    # The installation of a snapshot
    "raftBeforeSaveSnap": "raftBeforeSnapshotInstall",
    "raftAfterSaveSnap": "snapshotBeforeCurrent",
    "applyBeforeOpenSnapshot": "snapshotAfterCurrent",
    "raftBeforeApplySnap": "raftBeforeLogReset",
    "raftAfterApplySnap": "walAfterReset",
    "raftAfterWALRelease": "raftAfterSnapshotInstall",
}


class Gofail(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(HTTPStatus.OK)
        self.end_headers()
        self.wfile.write("".join(f"{name}=\n" for name in POINTS).encode())

    def do_PUT(self) -> None:
        arm(self.path[1:], self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.send_response(HTTPStatus.NO_CONTENT)
        self.end_headers()

    def do_DELETE(self) -> None:
        failpoints.disarm(POINTS[self.path[1:]])
        self.send_response(HTTPStatus.NO_CONTENT)
        self.end_headers()


def arm(name: str, action: str) -> None:
    failpoints.arm(POINTS[name], re.sub(r'"(\d+)s"', r"\g<1>000", action))  # gofail writes sleep("1s")


def keep_segment(event: str, arguments: tuple) -> None:
    """Copy a log segment before it is removed or recycled. This is an audit hook, so it also works in compiled code."""
    if event in {"os.remove", "os.rename"}:
        segment = Path(os.fsdecode(arguments[0]))
        if segment.match("log/*.log"):
            kept = segment.parent.with_name(KEPT)
            kept.mkdir(exist_ok=True)
            shutil.copyfile(segment, kept / segment.name)


def small_log(flags: dict[str, str]) -> list[str]:
    """Return flags that shorten the log, so that a member needs a snapshot when the suite expects that.

    The suite counts revisions, but a kvstore entry holds up to eight of them, and only whole segments are removed.
    """
    if int(flags.get("snapshot-catchup-entries", 5000)) > 100:
        return []
    counts = [f"--{name}={int(flags[name]) // 10}" for name in ("snapshot-count", "snapshot-catchup-entries")]
    return [*counts, "--log-segment-bytes=4096"]


def main() -> None:
    flags = etcd.go_flags(sys.argv[1:])
    if "," not in flags.get("initial-cluster", ""):
        POINTS["raftBeforeLeaderSend"] = "raftBeforeSave"  # etcd reaches this failpoint even with no peers to send to
    if address := os.environ.get("GOFAIL_HTTP"):
        host, port = address.split(":")
        threading.Thread(target=HTTPServer((host, int(port)), Gofail).serve_forever, daemon=True).start()
    if armed := os.environ.get("GOFAIL_FAILPOINTS"):
        arm(*armed.split("="))
    sys.addaudithook(keep_segment)
    sys.argv += small_log(flags)
    etcd.main()


if __name__ == "__main__":
    main()
