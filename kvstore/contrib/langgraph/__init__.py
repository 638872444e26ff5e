"""A checkpointer and a store for LangGraph. Both serve synchronous and asynchronous graphs.

    graph = builder.compile(checkpointer=KvstoreSaver("127.0.0.1:2379"), store=KvstoreStore("127.0.0.1:2379"))

This package needs the extra `langgraph`.
"""

from kvstore.contrib.langgraph.saver import KvstoreSaver
from kvstore.contrib.langgraph.store import KvstoreStore

__all__ = ["KvstoreSaver", "KvstoreStore"]
