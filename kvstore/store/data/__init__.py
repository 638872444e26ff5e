"""A member's data directory: creating and opening it, snapshots, repair, and restoring it from a backup."""
