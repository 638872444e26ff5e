"""What snapshots of the state machine mean for the log (thesis 5.1, 5.3).

The core never sees the bytes of a snapshot. When a member needs entries that the leader's log no longer has, the
leader names the member in Ready.snapshots_to_send, and its driver sends a snapshot on a connection of its own. Once
that has arrived and is verified, the driver of the member gives InstallSnapshot to its core:

    index <= commit         we have everything already: acknowledge, keep the log (S-26)
    the log has the entry   everything up to it is committed: acknowledge, keep the log (5.3)
    otherwise               our log is shorter, or differs: Ready.snapshot replaces all of it (S-22)

Until `saved` the old log stays, and the node takes no appends and starts no election. Like any acknowledgement, that of
a snapshot is sent after the save.
"""

from raft.core.election import heard_leader
from raft.core.state import Raft, send, trace
from raft.messages import AppendEntriesResponse, InstallSnapshot
from raft.types import Index, NodeId, SnapshotMeta


def handle_install_snapshot(r: Raft, m: InstallSnapshot) -> None:
    heard_leader(r, m.sender)
    log = r.log
    if r.snapshot is not None:
        trace(r, f"dropped the snapshot of {m.index}: that of {r.snapshot.index} is being installed")
    elif m.index <= log.commit_index:
        trace(r, f"needs no snapshot of {m.index}: commit is {log.commit_index}")
        _answer(r, m, log.commit_index)
    elif log.matches(m.index, m.snapshot_term):
        trace(r, f"holds {m.index}@{m.snapshot_term} of the snapshot")
        log.commit_to(m.index)
        _answer(r, m, m.index)
    else:
        trace(r, f"installs the snapshot of {m.index}@{m.snapshot_term}")
        r.snapshot = SnapshotMeta(m.index, m.snapshot_term, m.configuration, m.context)
        _answer(r, m, m.index)


def installed(r: Raft, snapshot: SnapshotMeta) -> None:
    """Record that `snapshot` is installed, and has replaced the state and the log."""
    assert snapshot is r.snapshot, f"installed {snapshot}, not {r.snapshot}"
    assert snapshot.index > r.log.commit_index, f"{snapshot} takes back commit {r.log.commit_index}"
    r.snapshot = None
    r.log.restore(snapshot.index, snapshot.term)
    r.configurations = [(snapshot.index, snapshot.configuration, snapshot.context)]
    r.configuration = snapshot.configuration
    trace(r, f"log starts after {snapshot.index}@{snapshot.term}")


def failed(r: Raft, node_id: NodeId) -> None:
    """Record that the transfer to `node_id` has finished without the member acknowledging the snapshot."""
    peer = r.progress.get(node_id)
    if peer is not None and peer.snapshot_index:
        trace(r, f"n{node_id:x} has got no snapshot")
        peer.snapshot_failed()


def _answer(r: Raft, m: InstallSnapshot, match_index: Index) -> None:
    send(r, AppendEntriesResponse(m.sender, r.node_id, r.term, match_index))
