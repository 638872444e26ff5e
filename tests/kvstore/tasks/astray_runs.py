"""Makes a workflow run go astray, without a deploy."""

from contextlib import aclosing

from kvstore.client import Client
from kvstore.pb import tasks_pb2 as pb


async def submit_astray_run(client: Client, id_: str, queue: str, key: str, *, is_astray: bool = True) -> None:
    """Act as the queue's only worker. Without `is_astray`, the run becomes an ordinary dead letter."""
    await client.tasks.submit([pb.Task(id=id_, queue=queue, key=key, name="order", is_workflow=True)])
    lease = await client.lease_grant(1000)
    async with aclosing(aiter(client.tasks.work(lease.id, [queue], 1))) as messages:
        while not (attempts := (await anext(messages)).attempts):
            pass
        token = attempts[0].token
        entry = pb.JournalEntry(kind=pb.JournalEntry.VALUE, key="first", data=b"1")
        await client.tasks._append_entry(pb.TaskCompleteRequest(id=id_, token=token, checkpoint={"entry": entry}))
        await client.tasks.fail(id_, token, "error", is_final=True, is_astray=is_astray)
    await client.lease_revoke(lease.id)
