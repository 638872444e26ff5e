"""A worker's other processes: the children that run tasks, their guards, and the keeper."""
