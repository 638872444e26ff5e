"""Decides when the cluster's feature level rises (state/cluster/features.py).

first_level.py    the level of a new or restored cluster
floor.py          raises an older cluster to the lowest level at which this release serves
gate.py           raises the level further, for an operator
level_request.py  the request that all three propose, which also begins the cluster's epoch
"""
