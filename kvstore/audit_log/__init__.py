"""What an audit event says (describe.py), and how it is written (record.py). operations/audit makes one of each RPC."""
