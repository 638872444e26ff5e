"""Runs each kind of client on each route, with default settings and a `Client` of its own (see probes.py).

This is a script that imports only the product, so that it also runs in the checkout of an older release.
"""

import asyncio
import json
import os
import sys
import time
from collections import Counter, defaultdict
from functools import partial

import structlog

from kvstore.client import Client
from kvstore.client.errors import ClientError
from kvstore.tasks import App, Worker

THINK_SECONDS = 0.25
RUN = f"sick{os.getpid()}"
PREFIX = f"~{RUN}/"  # outside the keys of the workload that checks safety

served = defaultdict(list)
failed = Counter()
lost = []


def record(name, began):
    served[name].append((time.time(), time.time() - began))


async def repeat(name, call):
    while True:
        began = time.time()
        try:
            await call()
        except ClientError as error:
            failed[name] += 1
            print(time.time(), name, repr(error), file=sys.stderr)
        else:
            record(name, began)
        await asyncio.sleep(THINK_SECONDS)


async def put(name, endpoints):
    await repeat(name, partial(Client(endpoints).put, PREFIX + name, "value"))


async def get(name, endpoints):
    await repeat(name, partial(Client(endpoints).get, PREFIX + "clock"))


async def lock(name, endpoints):
    """Hold one lock all the time, and keep taking and releasing another."""
    client = Client(endpoints)

    async def take():
        began = time.time()
        async with client.lock(f"{PREFIX}brief/{name}"):
            record(name, began)

    async with client.lock(f"{PREFIX}held/{name}") as held:
        taking = asyncio.create_task(repeat(name, take))
        await held.lost()
        lost.append(name)
        await taking


async def watch(name, endpoints):
    async with Client(endpoints).watch(PREFIX + "clock") as changes:
        async for event in changes.events():
            record(name, float(event.kv.value))


def declare_job(app, name):
    async def job(began: float) -> None:
        record(name, began)

    return app.task(name=name, queue=f"{RUN}.{name}")(job)


async def worker(name, endpoints):
    app = App(endpoints)
    declare_job(app, name)
    await Worker(app, queues=[f"{RUN}.{name}"]).run()


async def consumer(name, endpoints, join=Client.consume):
    async with join(Client(endpoints), f"{RUN}.{name}", PREFIX + "messages/", prefix=True) as messages:
        async for message in messages:
            await messages.done(message)
            stored = message if join is Client.consume else message.event.kv
            record(name, float(stored.value))


async def subscriber(name, endpoints):
    await consumer(name, endpoints, Client.subscribe)


async def feed(endpoints, routes):
    """Give the watches, workers and consumers something to receive: the time."""
    app = App(endpoints)
    jobs = [declare_job(app, f"worker.{route}") for route in routes]

    async def send():
        now = time.time()
        puts = [app.client.put(PREFIX + key, str(now)) for key in ("clock", f"messages/{now}")]
        await asyncio.gather(*puts, *[app.submit(job, now) for job in jobs])

    await repeat("submit.feeder", send)


async def run(name, client):
    try:
        await client
    except ClientError as error:
        failed[name] += 1
        print(time.time(), name, "has stopped:", repr(error), file=sys.stderr)


async def main(spec):
    clients = {"submit.feeder": feed(spec["Members"], spec["Paths"])}
    for route, endpoints in spec["Paths"].items():
        for kind in (put, get, lock, watch, worker, consumer, subscriber):
            name = f"{kind.__name__}.{route}"
            clients[name] = kind(name, endpoints)
    tasks = [asyncio.create_task(run(name, client)) for name, client in clients.items()]
    async with asyncio.timeout(60):
        while len(served) < len(clients):
            stopped, _ = await asyncio.wait(tasks, timeout=0.1)
            assert not stopped, stopped
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    print(json.dumps({"served": served, "failed": failed, "lost": lost}), flush=True)
    os._exit(0)  # closing the clients one by one would only take time


if __name__ == "__main__":
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    asyncio.run(main(json.loads(sys.argv[1])))
