"""Run these tests with `pytest`. They need the packages `kvstore-raft[langgraph]` and `langgraph`, and no model."""

import asyncio
import os

from langgraph.types import Command
from refunds import refund_agent


def request(agent, order, **fields):
    thread = {"configurable": {"thread_id": order}}
    result = agent.invoke({"customer": "ann", "order": order, "amount": 30, **fields}, thread)
    return thread, result["__interrupt__"][0].value


def test_another_agent_resumes_the_thread(kvstore):
    thread, question = request(refund_agent(kvstore), "order-1")
    assert question == {"amount": 30, "paid earlier": 0}

    restarted = refund_agent(kvstore)
    assert restarted.invoke(Command(resume=True), thread)["approved"]
    assert request(restarted, "order-2")[1] == {"amount": 30, "paid earlier": 30}


def test_an_asynchronous_program_resumes_a_large_state(kvstore):
    agent, receipt = refund_agent(kvstore), os.urandom(2_000_000)  # more than fits into a request
    thread, _ = request(agent, "order-1", receipt=receipt)
    assert asyncio.run(agent.ainvoke(Command(resume=False), thread))["receipt"] == receipt
