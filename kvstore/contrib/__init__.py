"""Backends for other frameworks. Each needs the pip extra of the same name. Nothing else in kvstore imports them."""
