"""Cluster membership: bootstrap, joining, peer RPCs, the autopilot, clocks, versions and the feature gate."""
