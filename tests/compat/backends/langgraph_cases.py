"""Runs each of LangGraph's conformance tests as a pytest test. An optional capability that is missing is skipped."""

import os
from importlib import import_module

import pytest
from langgraph.checkpoint.conformance.capabilities import BASE_CAPABILITIES, Capability, DetectedCapabilities
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver

from kvstore.contrib.langgraph import KvstoreSaver


def cases_of(capability):
    module = import_module(f"langgraph.checkpoint.conformance.spec.test_{capability.value}")
    kind = "required" if capability in BASE_CAPABILITIES else "optional"
    cases = getattr(module, f"ALL_{capability.name}_TESTS")
    return [pytest.param(capability, case, id=f"{kind}-{case.__name__}") for case in cases]


@pytest.fixture
def address(request):
    return request.getfixturevalue("kvstore") if os.environ["BACKEND"] == "kvstore" else None


@pytest.fixture
async def saver(address, tmp_path):
    if address:
        yield KvstoreSaver(address)
    else:
        async with AsyncSqliteSaver.from_conn_string(str(tmp_path / "checkpoints.db")) as sqlite:
            await sqlite.setup()
            yield sqlite


@pytest.mark.parametrize(("capability", "case"), [case for capability in Capability for case in cases_of(capability)])
async def test_checkpointer_passes_the_conformance_case(saver, capability, case):
    if capability in DetectedCapabilities.from_instance(saver).missing:
        pytest.skip(f"{capability.value} is not implemented")
    await case(saver)
