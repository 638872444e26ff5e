"""Background maintenance: compaction, history retention, defragmentation, corruption checks, quota and alarms."""
