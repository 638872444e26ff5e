"""The Tasks service: task requests, worker streams and the cluster's built-in jobs."""
