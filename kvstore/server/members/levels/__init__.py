"""Chooses a new cluster's feature level, and raises the level when a request needs that (see ../features.py)."""
