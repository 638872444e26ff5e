"""What a member does by itself: compaction, defragmenting, the search for corruption, quota, alarms."""
