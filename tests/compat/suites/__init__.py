"""Judges that nobody here wrote: etcd's own end-to-end tests, and an API server of Kubernetes, on our members.

Each runs with a real etcd too, in the same way, and what etcd does is the measure. docs/internals/compatibility-suites.md has the tables.
"""
