"""py-key-value's base store tests, on kvstore and on its Redis store."""

from tests.compat.backends.suite import Repository, Suite

SUITES = [
    Suite(
        "py-key-value-aio 0.5.0, with the base store tests of 0.4.4",
        requirements=["py-key-value-aio[redis]==0.5.0", "dirty-equals==0.11", "pydantic>=2"],
        # The tests come from Git because the source distribution has none.
        sources=[
            Repository(
                "py-key-value", "https://github.com/strawgate/py-key-value", "ec9dfd6c18205aa1880f46842677f27d7275cbc7"
            )
        ],
        arguments=["--noconftest", "--pyargs", "tests.compat.backends.keyvalue_cases"],
        sides=["kvstore", "redis"],
        not_applicable={
            "test_not_unbounded*": "it expects a cache that evicts entries; the tests of the Redis store skip it too"
        },
    )
]
