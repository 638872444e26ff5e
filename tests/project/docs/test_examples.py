"""The projects in examples/ pass their own tests, without a warning."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.embedded import Member
from kvstore.tasks import App
from tests.kvstore.tasks.workers import working
from tests.project.docs.pages import ROOT
from tests.project.docs.teams import log_in_as_team
from tests.support.cluster import clean_environment
from tests.support.quiet.plugin import Quiet

pytestmark = pytest.mark.slow

EXAMPLES = ROOT / "examples"


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A store that every client reaches by default, as the user of the team shop."""
    with Member() as member:
        monkeypatch.setenv("KVSTORE_URL", f"kvstore://{member.address}")
        log_in_as_team(member.address, "shop", tmp_path, monkeypatch)
        yield member.address


def run_tests(quiet: Quiet, *selection: str, **variables: str) -> None:
    plugins = ["-p", "kvstore.testing.plugin", "-p", "no:cacheprovider"]
    options = ["-c", os.devnull, "--rootdir=.", "-W", "error"]
    result = subprocess.run(
        [sys.executable, "-P", "-m", "pytest", *plugins, *options, *selection],
        cwd=EXAMPLES,
        env={**clean_environment(), **quiet.environment, **variables, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "skipped" not in result.stdout


def test_projects_pass_their_tests(quiet: Quiet) -> None:
    # The Django example requests the invoice of an order that does not exist.
    quiet.allow("there is no order 0", "write_invoice state=FAILED", "task dead-lettered .*write_invoice")
    run_tests(quiet, "--ignore=celery", ".")


def test_celery_project_passes_its_test(quiet: Quiet) -> None:
    """It runs alone, because Celery's test worker changes the logging of its process."""
    quiet.allow("soup")  # the example orders an item that does not exist
    run_tests(quiet, "celery", WORKER_LOGLEVEL="warning")


@pytest.mark.long
@pytest.mark.parametrize("project", ["celery", "django", "keyvalue", "langgraph", "ledger", "limits", "testing"])
def test_project_passes_its_tests_as_the_user_of_a_team(project: str, quiet: Quiet) -> None:
    quiet.begin_faults()
    team = {"ledger": "accounts", "testing": "features"}.get(project, "shop")
    with_login = "not any_client_of_etcd and not death_of_the_leader"  # these send requests without a login
    run_tests(quiet, "-p", "tests.project.docs.teams", "-k", with_login, project, TEAM=team)


def test_program_of_the_readme_runs_as_the_user_of_a_team(shop: str) -> None:
    done = subprocess.run([sys.executable, EXAMPLES / "shop.py"], capture_output=True, text=True, check=False)
    assert done.stdout == "b'shipped'\n", done.stderr


def test_event_sourced_application_runs_as_the_user_of_a_team(shop: str) -> None:
    from eventsourcing.application import Application
    from eventsourcing.domain import Aggregate

    settings = {"PERSISTENCE_MODULE": "kvstore.contrib.eventsourcing", "KVSTORE_KEY_PREFIX": "shop/events"}
    application = Application(env=settings)
    aggregate = Aggregate()
    application.save(aggregate)
    assert application.repository.get(aggregate.id).version == 1
    with application.recorder.subscribe() as notifications:
        assert next(notifications).originator_id == aggregate.id
    application.close()


async def test_agent_runs_as_the_user_of_a_team(shop: str) -> None:
    from pydantic_ai import Agent

    from kvstore.contrib.pydantic_ai import KvstoreDurability

    def price() -> int:
        return 3

    agent = Agent("test", name="clerk", tools=[price], capabilities=[KvstoreDurability()])
    async with App(task_defaults={"queue": "shop.agents"}) as app:

        @app.workflow(name="ask")
        async def ask() -> str:
            return (await agent.run("How much?")).output

        async with working(app):
            assert await (await app.submit(ask)).result(timeout=60) == '{"price":3}'
