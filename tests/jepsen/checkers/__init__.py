"""History checkers, one module per workload. Each returns a list of violations, which is empty on success.

The register workload uses tests.support.consistency.checkers instead. That module checks each key's linearizability,
ignoring the response headers, and separately the order of revisions.
"""
