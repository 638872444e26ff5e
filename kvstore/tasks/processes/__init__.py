"""A worker's helper processes: children run tasks, guards kill children, and the keeper renews the worker's lease."""
