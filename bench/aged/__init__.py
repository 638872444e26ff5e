"""The cost of reads in a store that has been used for long."""
