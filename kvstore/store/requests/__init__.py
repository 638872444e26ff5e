"""The path of a request into the log and back: batching, the read barrier, entry times and response headers."""
