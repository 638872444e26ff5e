"""The keys, queue names, task ids and gRPC metadata that the store reserves for itself."""

from typing import Final

# Key prefixes
RESERVED_KEYS: Final = b"kvstore/"  # the keys that the store writes itself begin with this
TOPIC_KEYS: Final = b"kvstore/topics/"  # followed by a topic name; holds messages (topics.py)
# Followed by a subscription name. The key holds the offset, and its permissions control access to the subscription.
SUBSCRIPTION_KEYS: Final = b"kvstore/subscriptions/"
STREAM_KEYS: Final = b"kvstore/streams/"  # followed by a stream name; holds the last event's number
MIRROR_KEYS: Final = b"kvstore/mirrors/"  # followed by a mirror's name; holds how far `kvctl make-mirror` has come
QUEUE_KEYS: Final = b"kvstore/tasks/"  # followed by a queue name; this key's permissions apply to the queue
# By default, the Django backend records a task's attempts at DJANGO_KEYS + ID + "/". They are deleted with the task.
DJANGO_KEYS: Final = "django/tasks/"

# Queue names
SUBSCRIPTION_QUEUE: Final = "kvstore/subscription/"  # followed by a consumer group's name
MEMBER_QUEUE: Final = "kvstore/member/"  # followed by a member ID; for jobs that only that member runs
BACKUP_QUEUE: Final = "kvstore/backup"  # for scheduled backups

# Task ids
QUALIFIED_ID: Final = "kvstore/id/"  # used after an ID clash, as kvstore/id/QUEUE_HASH/ID (task_rules.py)

# Request ids
# Marks a worker's request for a lease, which is granted even if the store is full.
WORKER_LEASE: Final = "kvstore/worker"
RECLAIM: Final = "kvstore/reclaim"  # marks a member's deletion of topic keys to free space
COMPARISON: Final = "kvstore/comparison"  # marks the alarm of a comparison, which stops only the member that it names

# Names of gRPC metadata
FAILOVER: Final = "kvstore-failover"  # asks an unhealthy member to refuse the call, so that the client can try another
SKIP_EXPIRED: Final = "kvstore-skip-expired"  # asks RangeStream to omit expired keys at any revision
FORWARDED_FOR: Final = "x-forwarded-for"  # the gateway passes this HTTP header on to the audit log
# The current password for UserChangePassword, percent-encoded. It is not a field of the request, because an older
# member would write an unknown field into its log.
CURRENT_PASSWORD: Final = "kvstore-current-password"

# Heartbeats on a stream, which a client requests in its metadata. The first one is sent at once.
#
#     kvstore-heartbeats: frequent           a marked message every second
#     kvstore-heartbeats: ANY OTHER VALUE    an empty message every five seconds
#
# A client of release 0.7 learns from the mark which frequency to expect.
HEARTBEATS: Final = "kvstore-heartbeats"  # the metadata's name
FREQUENT: Final = "frequent"  # the metadata's value
HEARTBEAT_SECONDS: Final = 5.0
FREQUENT_HEARTBEATS: Final = 5  # the number of marked messages per HEARTBEAT_SECONDS
FREQUENT_HEARTBEAT: Final = b"\xf8\x7f\x01"  # the marked message: only the undeclared protobuf field 2047


def is_internal(key: bytes) -> bool:
    """Whether writing the key publishes a message or moves an offset. Tools that copy keys must skip such a key."""
    return key.startswith((TOPIC_KEYS, SUBSCRIPTION_KEYS))


def permission_key(queue: str) -> bytes:
    """Return the key whose permissions apply to a queue."""
    if queue.startswith(SUBSCRIPTION_QUEUE):
        return SUBSCRIPTION_KEYS + queue.removeprefix(SUBSCRIPTION_QUEUE).encode()
    return QUEUE_KEYS + queue.encode()
