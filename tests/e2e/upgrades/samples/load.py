"""`python load.py NAME ENDPOINT...` writes to a cluster, and prints what was acknowledged, as JSON.

It runs with the client of the release on its PYTHONPATH, and uses what that release has. All its keys, tasks and topics
begin with NAME, so it can run several times on one cluster.
"""

import asyncio
import inspect
import json
import sys
from contextlib import aclosing

from kvstore.client import Client, txn
from kvstore.pb.rpc_pb2 import TxnRequest

LIFETIME = 50 * 365 * 86_400  # in seconds; nothing in a sample may expire while the sample is in use


class Load:
    def __init__(self, client, name):
        self.client = client
        self.name = name
        self.acknowledged = {"name": name, "keys": {}, "tasks": {}, "ttls": [], "unread": []}

    def note_key(self, key, value, revision, lease=0):
        self.acknowledged["keys"][key] = {"value": value, "revision": revision, "lease": lease}
        self.acknowledged["revision"] = revision

    async def note_committed_key(self, key, value):
        """Note a key that a completion has written. In the first releases, its response has no revision."""
        (kv,) = (await self.client.get(key)).kvs
        self.note_key(key, value, kv.mod_revision)

    async def put(self, key, value, **options):
        result = await self.client.put(f"{self.name}/{key}", value, **options)
        self.note_key(f"{self.name}/{key}", value, result.header.revision, options.get("lease", 0))

    async def write_keys(self):
        await self.put("changed", "first")
        await self.put("changed", "second")
        await self.client.put(f"{self.name}/deleted", "value")
        await self.client.delete(f"{self.name}/deleted")
        lease = await self.client.lease_grant(LIFETIME)
        await self.put("leased", "value", lease=lease.id)
        if "ttl" in inspect.signature(Client.put).parameters:
            await self.put("expiring", "value", ttl=LIFETIME)
            self.acknowledged["ttls"].append(f"{self.name}/expiring")

    def task(self, id_, queue="work", **options):
        from kvstore.pb.tasks_pb2 import Task  # the first release lacks this module

        return Task(id=f"{self.name}/{id_}", queue=f"{self.name}-{queue}", keep_ms=LIFETIME * 1000, **options)

    async def submit_group(self, name, queues):
        """Submit a task to each of the queues, and a final task, which goes to the last of them."""
        final = self.task(f"{name}-final", queues[-1], waits_for=len(queues))
        members = [self.task(f"{name}-{number}", queue, then=final.id) for number, queue in enumerate(queues)]
        await self.client.tasks.submit([final, *members])

    async def complete(self, attempt):
        """Complete an attempt with a put. A replay that assigns other fencing tokens loses that put."""
        id_ = attempt.task.id
        writes = TxnRequest(success=[{"request_put": txn.put(id_, "done")}])
        completion = await self.client.tasks.complete(id_, attempt.token, f"result of {id_}".encode(), writes)
        assert completion.completed
        await self.note_committed_key(id_, "done")
        self.note_task(id_, "done", result=f"result of {id_}")

    def note_task(self, id_, state, result="", error=""):
        self.acknowledged["tasks"][id_] = {"state": state, "result": result, "error": error}

    async def run_tasks(self):
        tasks = self.client.tasks
        worker = await self.client.lease_grant(600)
        stream = tasks.work(worker.id, [f"{self.name}-work"], 1)
        async with aclosing(attempt async for response in stream for attempt in response.attempts) as attempts:
            for round_ in range(3):
                await tasks.submit([self.task(f"task-{round_}-{number}") for number in range(3)])
                await self.submit_group(f"group-{round_}", ["work", "work"])
                for _ in range(6):
                    await self.complete(await anext(attempts))

            await tasks.submit([self.task("failed")])
            attempt = await anext(attempts)
            await tasks.fail(attempt.task.id, attempt.token, "an error", is_final=True)
            self.note_task(attempt.task.id, "failed", error="an error")

            await self.submit_group("unfinished", ["work", "later"])
            await self.complete(await anext(attempts))
            self.note_task(f"{self.name}/unfinished-1", "waiting")
            self.note_task(f"{self.name}/unfinished-final", "blocked")
        await self.client.lease_revoke(worker.id)

    async def consume_topic(self):
        """Publish four messages, of which a consumer group completes two."""
        values = [f"message-{number}" for number in range(4)]
        async with self.client.consume(self.name, topic=self.name) as consumer:
            messages = aiter(consumer)
            for value in values[:2]:
                await self.client.publish(self.name, value, key="key")
                key = f"{self.name}/{value}"
                assert await consumer.done(await anext(messages), [txn.put(key, "read")])
                await self.note_committed_key(key, "read")
        for value in values[2:]:
            await self.client.publish(self.name, value, key="key")
            self.acknowledged["unread"].append(value)


async def main(name, *endpoints):
    async with Client(endpoints, timeout=60, dial_timeout=60) as client:
        load = Load(client, name)
        await load.write_keys()
        if hasattr(client, "tasks"):
            await load.run_tasks()
            await load.consume_topic()
        await load.put("last", "value")  # a restore to this revision has all of the above
    print(json.dumps(load.acknowledged))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
