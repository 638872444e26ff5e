"""Decides whether a command may be applied: its ids, permissions, limits and quotas."""
