"""The steps of a membership change on the leader. `Membership` (../membership.py) puts them together."""
