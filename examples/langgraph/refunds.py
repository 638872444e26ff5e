"""An agent that waits for a person's approval of each refund, and remembers what it has paid to each customer."""

from typing import TypedDict

from langgraph.graph import START, StateGraph
from langgraph.store.base import BaseStore
from langgraph.types import interrupt

from kvstore.contrib.langgraph import KvstoreSaver, KvstoreStore


class Refund(TypedDict, total=False):
    customer: str
    order: str
    amount: int
    receipt: bytes
    approved: bool


def review(refund: Refund, store: BaseStore) -> Refund:
    earlier = sum(item.value["amount"] for item in store.search(("refunds", refund["customer"]), limit=100))
    return {"approved": interrupt({"amount": refund["amount"], "paid earlier": earlier})}


def pay(refund: Refund, store: BaseStore) -> None:
    if refund["approved"]:
        store.put(("refunds", refund["customer"]), refund["order"], {"amount": refund["amount"]})


def refund_agent(endpoints: str):
    builder = StateGraph(Refund).add_sequence([review, pay]).add_edge(START, "review")
    saver = KvstoreSaver(endpoints, prefix="shop/checkpoints/")
    return builder.compile(checkpointer=saver, store=KvstoreStore(endpoints, prefix="shop/memories/"))
