"""Background maintenance: alarms, the expiry of keys, erasure, defragmentation and corruption checks."""
