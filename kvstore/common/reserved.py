"""The keys, queue names, task ids and gRPC metadata that the store reserves for itself."""

from typing import Final

# Key prefixes
TOPIC_KEYS: Final = b"kvstore/topics/"  # followed by a topic name; holds messages (topics.py)
# Followed by a subscription name. The key holds the offset, and its permissions control access to the subscription.
SUBSCRIPTION_KEYS: Final = b"kvstore/subscriptions/"
STREAM_KEYS: Final = b"kvstore/streams/"  # followed by a stream name; holds the last event's number
QUEUE_KEYS: Final = b"kvstore/tasks/"  # followed by a queue name; this key's permissions apply to the queue

# Queue names
SUBSCRIPTION_QUEUE: Final = "kvstore/subscription/"  # followed by a consumer group's name
MEMBER_QUEUE: Final = "kvstore/member/"  # followed by a member ID; for jobs that only that member runs
BACKUP_QUEUE: Final = "kvstore/backup"
BACKUPS_KEPT: Final = 7

# Task ids
QUALIFIED_ID: Final = "kvstore/id/"  # used after an ID clash, as kvstore/id/QUEUE_HASH/ID (task_rules.py)

# Request ids
# Marks a worker's request for a lease, which is granted even if the store is full.
WORKER_LEASE: Final = "kvstore/worker"
RECLAIM: Final = "kvstore/reclaim"  # marks a member's deletion of topic keys to free space


def is_internal(key: bytes) -> bool:
    """Whether writing the key publishes a message or moves an offset. Tools that copy keys must skip such a key."""
    return key.startswith((TOPIC_KEYS, SUBSCRIPTION_KEYS))


# The metadata of UserChangePassword that holds the current password, percent-encoded. It is not a field of the request,
# because an older member would write an unknown field into its log.
CURRENT_PASSWORD: Final = "kvstore-current-password"
# The metadata with which a client asks for an empty message on its stream, at once and then every HEARTBEAT_SECONDS.
HEARTBEATS: Final = "kvstore-heartbeats"
HEARTBEAT_SECONDS: Final = 5.0
# This value of HEARTBEATS asks for more frequent heartbeats. A member that supports it sends FREQUENT_HEARTBEAT, which
# holds only the undeclared protobuf field 2047. That field tells the client which frequency to expect.
FREQUENT: Final = "frequent"
FREQUENT_HEARTBEATS: Final = 5  # per HEARTBEAT_SECONDS
FREQUENT_HEARTBEAT: Final = b"\xf8\x7f\x01"
# With this metadata, a client asks an unhealthy member to refuse its call, so that it can try another member.
FAILOVER: Final = "kvstore-failover"
SKIP_EXPIRED: Final = "kvstore-skip-expired"  # the metadata with which RangeStream omits expired keys at any revision
FORWARDED_FOR: Final = "x-forwarded-for"  # the metadata in which the gateway passes this header on to the audit log

# By default, the Django backend records a task's attempts at DJANGO_KEYS + ID + "/". They are deleted with the task.
DJANGO_KEYS: Final = "django/tasks/"
