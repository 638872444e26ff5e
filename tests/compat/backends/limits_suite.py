"""The tests of the `limits` library, run on kvstore's storage backend. limits_cases.py selects them."""

from tests.compat.backends.suite import Source, Suite

SUITES = [
    Suite(
        "The tests of limits 5.8.0 for storages, strategies and concurrency, blocking and asynchronous",
        requirements=("limits==5.8.0", "redis==7.4.1", "pytest-lazy-fixtures==1.4.1", "flaky==3.8.1"),
        arguments=("--noconftest", "--pyargs", "tests.compat.backends.limits_cases"),
        sides=("kvstore", "redis"),
        sources=[Source("limits", "5.8.0", "c9e0d74aed837e8f6f50d1fcebcf5fd8130957287206bc3799adaee5092655da")],
    )
]
