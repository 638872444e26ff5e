"""How a member with an empty data directory finds its cluster, or forms a new one with others."""
