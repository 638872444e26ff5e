"""The feature level: which rules the cluster applies entries by.

    c features -> the level, 8 bytes; missing: 0

Members of two versions must compute the same state from the same log. So a rule that changes what an entry does takes
effect only from the entry that raises the level, which is proposed once every member has said that it knows the level
(store/levels). The level never decreases, and older versions refuse to open a store that has one.
"""

from kvstore.common import levels
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.store.state.command import UnknownRequest
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.txn.txn import AppliedResult


def apply_feature_level(group: WriteGroup, request: FeatureLevel) -> AppliedResult:
    if request.level > levels.NEWEST:
        raise UnknownRequest(f"feature level {request.level}, which this member does not know: upgrade this member")
    if request.level > group.feature_level:
        begins_recording_ttls = group.feature_level < levels.TRANSACTIONS <= request.level
        if begins_recording_ttls and group.current_revision > 1:
            group.ttl_records.rows[schema.TTLS_UNRECORDED] = schema.pack_u64(group.current_revision)
        group.feature_level = request.level
        group.put_cluster_row(schema.FEATURE_LEVEL, schema.pack_u64(request.level))
    return AppliedResult(group.current_revision, b"")
