"""The RPCs of subscriptions, and the dispatch of messages to consumer groups."""
