"""The history of keys, which outlives compaction: queries, retention and digests."""
