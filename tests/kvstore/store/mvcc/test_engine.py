"""The engine can pause RocksDB's compactions."""

from pathlib import Path

import pytest

from kvstore.store.state.mvcc.engine import Engine
from tests.support.clock import skip_ahead
from tests.support.waiting import until


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Engine, list[bool]]:
    monkeypatch.setattr("kvstore.store.state.mvcc.engine.merge_control._HOLD_SECONDS", 1000.0)
    engine = Engine(tmp_path / "db")
    told: list[bool] = []
    real = engine._merge_hold._set_holding

    def tell(hold: bool) -> None:
        told.append(hold)
        if told == [True, False]:
            raise OSError("the first release fails")
        real(hold)

    monkeypatch.setattr(engine._merge_hold, "_set_holding", tell)
    return engine, told


async def test_compaction_pause_expires_and_a_failed_resume_is_retried(settings: tuple[Engine, list[bool]]) -> None:
    engine, told = settings
    await engine.hold_merges()
    await engine.hold_merges()
    assert told == [True], "a second call only prolongs it"
    skip_ahead(2000)  # the pause, and the delay before the retry
    await until(lambda: told == [True, False, False])

    async def is_held_again() -> bool:
        await engine.hold_merges()
        return told == [True, False, False, True]

    await until(is_held_again)
    skip_ahead(1000)
    await until(lambda: told == [True, False, False, True, False])
    engine.close()


async def test_compaction_pause_may_expire_after_the_engine_is_closed(settings: tuple[Engine, list[bool]]) -> None:
    engine, told = settings
    await engine.hold_merges()
    engine.close()
    skip_ahead(2000)
    await until(lambda: told == [True, False, False])


async def test_compactions_are_not_paused_while_level_0_has_too_many_files(
    settings: tuple[Engine, list[bool]], monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, told = settings
    monkeypatch.setattr("kvstore.store.state.mvcc.engine.database._LEVEL0_FILES_MAX", 0)
    await engine.hold_merges()
    assert told == []
    engine.close()
