"""Third-party compatibility suites: etcd's end-to-end tests and a Kubernetes API server.

Each suite also runs against a real etcd, which is the reference. docs/internals/compatibility-suites.md has the
results.
"""
