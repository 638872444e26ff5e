"""What a committed entry does to the store. It is deterministic, since every member must compute the same state."""
