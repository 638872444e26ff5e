"""Code that is generated from proto/ works beside etcd's clients: the examples in Go and Node, and a program in Java.

Building them downloads packages and takes a minute or more, so tests/project/test_proto_options.py checks proto/ in CI.
"""

import asyncio
import os
import platform
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore.pb.tasks_pb2 import JournalEntry, Task
from kvstore.tasks import App, TaskFailed
from kvstore.tasks.workflows import wait_for
from tests.compat.clients.programs import BUILD_SECONDS, HERE, TEST_SECONDS
from tests.kvstore.tasks.workers import working
from tests.support.certificates import KeyFiles
from tests.support.cluster import Cluster
from tests.support.quiet.plugin import Quiet
from tests.support.relay import Link, Relay
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(TEST_SECONDS)]

ROOT = HERE.parents[2]
PAGE = ROOT / "docs/reference/wire-conventions.md"
RUNS_PER_ROUND = 10


def shell(script: str, folder: Path) -> str:
    done = subprocess.run(
        ["bash", "-ec", script], cwd=folder, capture_output=True, text=True, timeout=BUILD_SECONDS, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(params=["go", "node"])
def example(request: pytest.FixtureRequest, tmp_path: Path) -> list[str]:
    """Build a copy of an example with the manual's commands, and return the command that starts it."""
    language = request.param
    if shutil.which(language) is None:
        pytest.skip(f"no {language} on this machine")
    folder = tmp_path / "examples" / language
    shutil.copytree(ROOT / "examples" / language, folder, ignore=shutil.ignore_patterns("kvstore", "node_modules"))
    (tmp_path / "proto").symlink_to(ROOT / "proto")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (commands,) = re.findall(rf"```bash\n(cd examples/{language}\n.*?)\n```", PAGE.read_text(), re.DOTALL)
    shell(commands.rpartition("\n")[0], tmp_path)  # the last line starts the program
    if language == "node":
        return ["node", str(folder / "main.js")]
    shell("go vet . && go build -o example .", folder)  # `go run` would not pass a signal on to the program
    return [str(folder / "example")]


@contextmanager
def running(command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command) as process:
        try:
            yield process
        finally:
            process.kill()


async def welcome() -> str:
    return await wait_for("greeted", str)


async def test_example_signals_each_run_once_through_restarts(example: list[str], tmp_path: Path, quiet: Quiet) -> None:
    quiet.begin_faults()
    cluster = Cluster(3, tmp_path / "cluster", environment=quiet.environment)
    with cluster, running([*example, *[one.target for one in cluster.members]]):
        async with App(",".join(cluster.endpoints)) as app:
            client = app.client
            workflow = app.workflow(name="welcome")(welcome)
            names: dict[str, str] = {}  # by the id of the run

            async def sign_up() -> None:
                """Publish some messages, and return while the example is handling them."""
                new = {f"run-{len(names) + n}": f"Zoë\n{len(names) + n}" for n in range(RUNS_PER_ROUND)}
                names.update(new)
                await asyncio.gather(*[app.submit(workflow.using(id=run)) for run in new])
                await asyncio.gather(*[client.publish("signups", new[run], headers={"run": run}) for run in new])

            async def check_runs() -> None:
                for run, name in names.items():
                    assert await app.handle(run).result(timeout=60) == f"Hello, {name}"

            async with working(app):
                for member in cluster.members:  # one of them is the leader, and one has the example's streams
                    await sign_up()
                    await asyncio.to_thread(member.kill)
                    await check_runs()
                    await asyncio.to_thread(cluster.start)
                await sign_up()
                await asyncio.to_thread(cluster.stop)
                await asyncio.to_thread(cluster.start)
                await check_runs()

                # An expired lease looks the same to the example.
                await client.lease_revoke((await client.tasks.get(await greet(app, b'[["Ann"], {}]'))).worker)
                await sign_up()
                await check_runs()

            for run in names:
                journal = await client.tasks._journal_page(run, 0)
                assert [one.kind for one in journal.entries].count(JournalEntry.SIGNAL) == 1
            assert await dead_letters(app) == []

            with pytest.raises(TaskFailed, match="expected the task greet"):
                await greet(app, b'["de", {}]')
            await client.publish("signups", b"\0{no envelope\nAnn")
            (error,) = await until(lambda: dead_letters(app))
            assert 'no header "run"' in error


async def test_example_keeps_its_attempt_across_connections_and_stops_it_if_cancelled(
    example: list[str], tmp_path: Path
) -> None:
    with Cluster(1, tmp_path / "cluster") as cluster:
        async with App(cluster.endpoints[0]) as app, Relay(cluster.members[0].target) as relay:
            tasks = app.client.tasks
            await tasks.set_queue("greetings", paused=True)  # so the handler of a message waits
            run = await app.submit(app.workflow(name="welcome")(welcome))

            async def start_message(name: str) -> str:
                """Return the message's id once its handler has submitted the greeting."""
                await app.client.publish("signups", name, headers={"run": run.id})

                async def greetings() -> list[str]:
                    return [one.id async for one in tasks.find_all(queue="greetings") if name.encode() in one.payload]

                (greeting,) = await until(greetings)
                return greeting.removeprefix("greet/")

            async def is_done(message: str) -> bool:
                return (await tasks.get(message)).state == "done"

            with running([*example, relay.at]):
                cancelled = await start_message("Bob")
                await tasks.cancel(cancelled)
                message = await start_message("Ann")  # needs the only slot

                closed = set(relay.links)
                for link in closed:
                    link.close()
                await until(lambda: count_work_streams(relay.links - closed) == 2)  # one for each queue
                await tasks.set_queue("greetings", paused=False)
                await until(lambda: is_done(message))
                assert (await tasks.get(message)).attempt == 1


async def test_example_runs_as_the_user_of_a_team(
    example: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = KeyFiles(tmp_path)
    ann = files.credentials("ann")
    monkeypatch.setenv("TEAM", "shop")
    monkeypatch.setenv("CREDENTIALS", str(ann))
    with Cluster(1, tmp_path / "cluster", tls=files) as cluster:
        target = cluster.members[0].target
        kvctl = f"{sys.prefix}/bin/kvctl --endpoints 'kvstores://{target}?credentials={files.root}'"
        shell(f"{kvctl} user add ann --no-password; {kvctl} team set shop ann", tmp_path)
        async with App(f"kvstores://{target}?credentials={ann}", task_defaults={"queue": "shop.welcomes"}) as app:
            run = await app.submit(app.workflow(name="welcome")(welcome))
            await app.client.publish("shop.signups", "Ann", headers={"run": run.id})
            if example[0] == "node":
                refused = await asyncio.to_thread(subprocess.run, [*example, target], capture_output=True, timeout=60)
                assert b"Error: with CREDENTIALS, give the members' host names" in refused.stderr
                target = target.replace("127.0.0.1", "localhost")
            with running([*example, target]):
                async with working(app):
                    assert await run.result(timeout=60) == "Hello, Ann"


def count_work_streams(links: set[Link]) -> int:
    return sum(call.path.endswith("/Work") for link in links for call in link.calls.values())


async def greet(app: App, payload: bytes) -> str:
    """Let the example run a task, and return the task's id."""
    task = Task(id=os.urandom(8).hex(), queue="greetings", name="greet", payload=payload)
    await app.client.tasks.submit([task])
    assert await app.handle(task.id).result(timeout=60) == "Hello, Ann"
    return task.id


async def dead_letters(app: App) -> list[str]:
    return [one.error async for one in app.client.dead_letters("greeter")]


def test_generated_java_works_beside_jetcd(tmp_path: Path) -> None:
    if shutil.which("mvn") is None:
        pytest.skip("no mvn on this machine")
    shutil.copytree(HERE / "java", tmp_path, dirs_exist_ok=True)
    shutil.copytree(ROOT / "proto", tmp_path / "proto")
    machine = platform.machine().replace("aarch64", "aarch_64")
    shell(
        f"""
        mvn -q -B enforcer:enforce dependency:copy-dependencies -DoutputDirectory=lib -Dplatform=linux-{machine}
        chmod +x lib/*.exe
        sed -i '/rpc Leases(/d' proto/kvstore/v1/keys.proto
        lib/protoc-3*.exe --fatal_warnings --plugin=protoc-gen-grpc-java=$(echo lib/protoc-gen-grpc-java-*.exe) \\
            -I proto --java_out=. --grpc-java_out=. proto/kvstore/v1/{{history,keys,quota,tasks}}.proto
        javac --release 25 -cp 'lib/*' -d classes BesideJetcd.java kvstore/v1/*.java
        """,
        tmp_path,
    )
    with Cluster(1, tmp_path / "cluster") as cluster:
        output = shell(f"java -cp 'classes:lib/*' BesideJetcd {cluster.members[0].target}", tmp_path)
    assert 'ids: "from-java"' in output
    assert output.endswith("Java\n")
