"""Serving the files of the web UI."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from starlette.applications import Starlette

from kvstore.member.http import make_handovers
from kvstore.operations.gateway import ui
from kvstore.settings.config import resolve
from tests.kvstore.operations.gateway.asgi import ask
from tests.kvstore.store.services.member import RunningMember

NOT_FOUND = (404, "404 page not found\n")


async def test_ui_files_are_served_with_content_types_and_security_headers() -> None:
    app = Starlette(routes=ui.routes())
    answer = await ask(app, "/ui")
    assert (answer.status, answer.headers["location"]) == (307, "ui/")
    page = await ask(app, "/ui/")
    assert page.headers["content-type"] == "text/html; charset=utf-8"
    assert "frame-ancestors 'none'" in page.headers["content-security-policy"]
    for file in ui.FOLDER.rglob("*.*"):
        answer = await ask(app, f"/ui/{file.relative_to(ui.FOLDER)}")
        if file.suffix == ".LICENSE":
            assert answer.short == NOT_FOUND
        else:
            assert (answer.status, answer.body) == (200, file.read_bytes())
            assert answer.headers["content-type"] == ui.TYPES[file.suffix[1:]]
            assert answer.headers["x-content-type-options"] == "nosniff"
    again = await ask(app, "/ui/", headers=[(b"if-none-match", page.headers["etag"].encode())])
    assert (again.status, again.body) == (304, b"")


async def test_paths_other_than_ui_files_return_404() -> None:
    app = Starlette(routes=ui.routes())
    names = ("none.js", "..", "../version.py", "%2e%2e/version.py", "a\0.js", ".js", "lit-html.LICENSE", "A.JS")
    for name in (*names, "lib", "lib/none.js", "lib/../app.js", "./app.js", "../ui/app.js", "views/api.js"):
        answer = await ask(app, f"/ui/{name}")
        assert answer.status == 404, name


async def test_web_ui_can_be_disabled(tmp_path: Path) -> None:
    async with RunningMember(tmp_path / "state") as member:
        for flags, status in (({}, 200), ({"enable-ui": "false"}, 404), ({"enable-grpc-gateway": "false"}, 404)):
            handovers = make_handovers(resolve(flags, {}), member.server, member.local)
            assert (await ask(handovers.clients.app, "/ui/")).status == status
            assert (await ask(handovers.metrics.app, "/ui/")).status == 404
            assert (await ask(handovers.clients.app, "/")).short == NOT_FOUND


async def test_metrics_can_be_kept_off_the_client_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.operations.gateway.metrics.Metrics.exposition", AsyncMock(return_value=b""))
    async with RunningMember(tmp_path / "state") as member:
        for flags, status in (({}, 200), ({"enable-client-metrics": "false"}, 404)):
            handovers = make_handovers(resolve(flags, {}), member.server, member.local)
            response = await ask(handovers.clients.app, "/metrics")
            assert response.status == status
            if status == 404:
                assert b"--enable-client-metrics=false" in response.body
                assert (await ask(handovers.clients.app, "/debug/vars")).status == 404
            assert (await ask(handovers.clients.app, "/version")).status == 200
            assert (await ask(handovers.metrics.app, "/metrics")).status == 200
