"""The native server's methods that need no task for each call: batched unary calls, and streams with callbacks."""
