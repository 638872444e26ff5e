"""The ledger: which tasks wait in each queue, and which worker is assigned which."""
