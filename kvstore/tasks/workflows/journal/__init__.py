"""A worker's copy of a run's journal: its entries, and what follows from them."""
