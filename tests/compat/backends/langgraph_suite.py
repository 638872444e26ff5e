"""LangGraph's conformance tests for checkpointers, on kvstore and on LangGraph's SQLite checkpointer."""

from tests.compat.backends.suite import Suite

SUITES = [
    Suite(
        "langgraph-checkpoint-conformance 0.0.2",
        requirements=[
            "langgraph-checkpoint==4.4.2",
            "langgraph-checkpoint-conformance==0.0.2",
            "langgraph-checkpoint-sqlite==3.1.2",
        ],
        arguments=["--noconftest", "--pyargs", "tests.compat.backends.langgraph_cases"],
        sides=["kvstore", "sqlite"],
    )
]
