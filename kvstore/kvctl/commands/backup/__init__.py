"""`kvctl backup` and `kvctl snapshot`. The restore is in kvstore/cli/restore.py."""
