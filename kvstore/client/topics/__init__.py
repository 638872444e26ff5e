"""Topics and event streams, which are stored as ordinary keys (kvstore/common/queues/topics.py).

publishing.py     publish, topics, append and read_stream
subscribing.py    subscribe, consume and dead_letters
inbox.py          the messages of one consumer of a group
receiver.py       that consumer's session and stream
ordered/          the parts of an ordered subscription
"""

from kvstore.client.errors import VersionConflict
from kvstore.client.topics.publishing import ID_SECONDS, Published, TopicCalls

__all__ = ["ID_SECONDS", "Published", "TopicCalls", "VersionConflict"]
