"""The store's quota and alarms, and the compaction that frees space. DESIGN.md has the rules."""
