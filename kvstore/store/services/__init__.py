"""The gRPC services of keys, watches, leases, locks, users and members."""
