"""Third-party compatibility suites: etcd's end-to-end tests and a Kubernetes API server.

Each suite also runs against a real etcd, which is the reference. tests/compat/README.md has the results.
"""
