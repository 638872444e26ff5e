"""The ledger: which tasks wait in each queue, and which tasks are assigned to which worker."""
