"""History checkers, one module per workload. Each returns a list of violations, which is empty on success.

The register workload uses tests.support.consistency.checkers, which checks the linearizability of each key without the
headers, and the order of revisions.
"""
