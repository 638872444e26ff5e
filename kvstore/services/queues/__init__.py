"""The Tasks service: task requests, worker streams, consumer groups and the jobs of the cluster itself."""
