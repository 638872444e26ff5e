"""The cluster's built-in jobs, such as scheduled backups. Each member is a worker for them."""
