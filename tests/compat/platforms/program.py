"""A program that uses each part of the client library. Usage: program.py ENDPOINT,... [CA_FILE CERT_FILE KEY_FILE]

It depends only on the library, so it runs on every platform that the library supports.
"""

import asyncio
import importlib
import pkgutil
import sys
import threading
from pathlib import Path

import kvstore.client
from kvstore.client import Client, SyncClient, errors, txn
from kvstore.rpc import ChannelTls
from kvstore.tasks import App, SyncApp


def use_blocking(endpoints, tls):
    with SyncClient(endpoints, tls=tls, timeout=60) as client:
        with client.lock("lock"), client.watch("größe/", prefix=True) as watch:
            client.put("größe/1", bytes(range(256)) * 4000)
            assert len(next(watch.events()).kv.value) == 1_024_000
        assert client.txn(when=[txn.version("größe/1").equals(1)], then=[txn.delete("größe/1")]).succeeded
        threads = [threading.Thread(target=client.put, args=(f"threads/{number}", "")) for number in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert client.get("threads/", prefix=True).count == 8
        with client.subscribe("ordered", topic="t") as changes, client.consume("group", topic="t") as messages:
            client.publish("t", "hello")
            change = next(iter(changes))
            message = next(iter(messages))
            assert (change.event.kv.value, message.value) == (b"hello", b"hello")
            assert changes.done(change)
            assert messages.done(message)


async def use_asyncio(endpoints, tls):
    async with Client(endpoints, tls=tls, timeout=60) as client:
        async with client.session(ttl=60) as session:
            await client.put("leased", "", lease=session.lease)
        assert (await client.get("leased")).count == 0
        assert [change.event.type async for change in client.history("leased")] == ["PUT", "DELETE"]
        try:
            await client.get("leased", revision=10**9)
        except errors.FutureRevision:
            return
        raise AssertionError("a future revision was read")


def submit_a_task(endpoints, tls):
    app = App(endpoints, tls=tls, timeout=60)

    @app.task(name="greet")
    def greet(name: str) -> str:
        return name

    with SyncApp(app) as blocking, SyncClient(endpoints, tls=tls, timeout=60) as client:
        assert client.tasks.get(blocking.submit(greet, "you").id).state == "waiting"


def main(addresses, *files):
    for module in pkgutil.iter_modules(kvstore.client.__path__, "kvstore.client."):
        importlib.import_module(module.name)
    endpoints = addresses.split(",")
    tls = ChannelTls(ca_file=Path(files[0]), cert_file=Path(files[1]), key_file=Path(files[2])) if files else None
    use_blocking(endpoints, tls)
    asyncio.run(use_asyncio(endpoints, tls))
    submit_a_task(endpoints, tls)
    print(f"the client works on {sys.platform}")


if __name__ == "__main__":
    main(*sys.argv[1:])
