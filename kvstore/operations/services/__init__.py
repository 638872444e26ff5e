"""The gRPC services for operators: status, alarms, checks, repair, snapshots and backups."""
