"""Snapshots between members: how one is taken, sent or fetched, resumed and installed."""
