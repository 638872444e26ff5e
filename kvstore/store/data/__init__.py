"""A member's data directory: creating and opening it, snapshots, and repair."""
