"""Backends for other frameworks. Each needs the extra of its name, and nothing else in kvstore imports them."""
