"""Sessions, locks and elections, built on plain keys and leases as in etcd's Go client."""
