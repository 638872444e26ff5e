"""A worker, a lock, a watch and a consumer behind real nginx, HAProxy and Traefik.

The configurations are those of docs/operations/proxies.md. The programs come from micromamba and apt.

    python -m tools.live.proxies [IDLE_SECONDS]
"""

import asyncio
import os
import re
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path

from kvstore.client import Client, txn
from kvstore.tasks import App, Worker, current
from tests.support.cluster import Cluster, clean_environment
from tests.support.outside_programs import installed
from tests.support.ports import free_ports
from tests.support.waiting import until

PAGE = Path(__file__).parents[2] / "docs/operations/proxies.md"
PROXIES = {"nginx": "nginx", "haproxy": "haproxy", "traefik": "yaml"}  # with the language of the code block
NGINX_FOLDERS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
SECONDS = 60


@contextmanager
def proxy(name, programs, cluster, folder):
    """Run a proxy, and yield its address."""
    at = f"127.0.0.1:{free_ports(1)[0]}"
    file = folder / f"{name}.yaml"
    text = re.search(f"```{PROXIES[name]}\n(.*?)```", PAGE.read_text(), re.DOTALL)[1].replace("127.0.0.1:2370", at)
    for number, member in enumerate(cluster.members, 1):
        text = text.replace(f"10.0.0.{number}:2379", member.target)
    folders = " ".join(f"{one}_temp_path {one};" for one in NGINX_FOLDERS)
    file.write_text(text.replace("http {", f"http {{ access_log off; {folders}"))
    user = "user root root;" * (os.geteuid() == 0)  # otherwise it looks for a group that Debian lacks
    arguments = {
        "nginx": ["-p", folder, "-e", "stderr", "-c", file, "-g", f"daemon off; master_process off; pid pid; {user}"],
        "haproxy": ["-db", "-f", file],
        "traefik": [
            f"--entryPoints.kvstore.address={at}",
            f"--providers.file.filename={file}",
            "--global.checkNewVersion=false",
        ],
    }[name]
    environment = clean_environment() | {"LD_LIBRARY_PATH": str(programs / "haproxy-libraries")}
    with (folder / f"{name}.log").open("w") as log:
        process = subprocess.Popen([programs / "bin" / name, *arguments], stdout=log, stderr=log, env=environment)
    try:
        yield at
    finally:
        process.kill()
        process.wait()


class Users:
    """The clients behind one proxy. Each has a connection of its own."""

    def __init__(self, name, at):
        self.name = name
        self.at = at
        self.sent = 0
        self.ran = []
        self.watched = []
        self.consumed = []

    async def start(self, stack):
        async def connect():
            return await stack.enter_async_context(Client(self.at, timeout=SECONDS, dial_timeout=SECONDS))

        async def job(number):
            self.ran.append(number)
            current().increment(f"{self.name}/jobs")

        async def watch():
            async for event in events.events():
                self.watched.append(int(event.kv.value))

        async def consume():
            async for message in messages:
                self.consumed.append(int(message.value))
                await messages.done(message, [txn.increment(f"{self.name}/messages")])

        self.client, app = await connect(), await stack.enter_async_context(App(self.at))
        self.job = app.task(queue=self.name, name="job")(job)
        self.lock = await stack.enter_async_context((await connect()).lock(f"{self.name}/lock"))
        events = await stack.enter_async_context((await connect()).watch(f"{self.name}/watched"))
        messages = await stack.enter_async_context((await connect()).consume(self.name, topic=self.name))
        self.tasks = [asyncio.create_task(one) for one in (Worker(app).run(), watch(), consume())]
        for task in self.tasks:
            stack.push_async_callback(asyncio.wait, [task])
            stack.callback(task.cancel)

    async def send(self):
        number = str(self.sent)
        self.sent = self.sent + 1
        writes = [txn.put(f"{self.name}/watched", number), txn.message(self.name, number, key="one")]
        await self.client.txn(then=[*writes, txn.submit(self.job.task(int(number)))])

    async def check(self, when):
        async def has_all():
            for task in self.tasks:
                assert not task.done(), f"{self.name}: {task} has ended: {task.exception()!r}"
            counts = [(await self.client.get(f"{self.name}/{key}")).value for key in ("jobs", "messages")]
            return len(self.watched) >= self.sent and counts == [b"%d" % self.sent] * 2

        await self.send()
        await until(has_all, f"all deliveries behind {self.name}", SECONDS)
        assert sorted(self.ran) == self.watched == self.consumed == list(range(self.sent)), vars(self)
        assert not self.lock.is_lost, f"{self.name}: the lock is lost"
        assert (await self.client.get(self.lock.key)).kvs
        print(f"{self.name}, {when}: {self.sent} tasks, events and messages, each once; the lock is held", flush=True)


async def run(cluster, addresses, idle_seconds):
    async def during(when, action):
        acting = asyncio.ensure_future(asyncio.to_thread(action))
        while not acting.done():
            await asyncio.gather(asyncio.sleep(0.05), *[one.send() for one in users])
        await acting
        await asyncio.gather(*[one.check(when) for one in users])

    def replace_leader():
        killed = cluster.kill_leader()
        cluster.wait_leader(other_than=killed)
        cluster.start()

    def restart_all():
        for member in cluster.members:
            member.stop()
            cluster.start()

    users = [Users(*one) for one in addresses.items()]
    async with AsyncExitStack() as stack:
        for one in users:
            await one.start(stack)
            await one.check("at the start")
        await asyncio.sleep(idle_seconds)
        await asyncio.gather(*[one.check(f"after {idle_seconds:g} idle seconds") for one in users])
        await during("after a killed leader", replace_leader)
        await during("after a rolling restart", restart_all)


def main(idle_seconds="180"):
    programs = installed("proxies")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = stack.enter_context(Cluster(3, folder / "cluster"))
        addresses = {name: stack.enter_context(proxy(name, programs, cluster, folder)) for name in PROXIES}
        try:
            asyncio.run(run(cluster, addresses, float(idle_seconds)))
        except BaseException:
            for name in PROXIES:
                print(f"{name}: {(folder / f'{name}.log').read_text()[-1500:]}", file=sys.stderr)
            raise


if __name__ == "__main__":
    main(*sys.argv[1:])
