"""WriteGroup (write_group.py), its parts, and those with which ../deletes.py changes one."""
