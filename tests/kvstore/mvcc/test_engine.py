"""The engine can pause RocksDB's compactions, and gives RocksDB the same options at every start."""

import asyncio
from pathlib import Path

import pytest
from rocksdict import Options, Rdict

from kvstore.mvcc import engine as engines
from kvstore.mvcc.engine import Engine


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Engine, list[bool]]:
    monkeypatch.setattr(engines, "_HOLD_SECONDS", 0.02)
    engine = Engine(tmp_path / "db")
    told: list[bool] = []
    real = engine._set_holding

    def tell(hold: bool) -> None:
        told.append(hold)
        if told == [True, False]:
            raise OSError("the first release fails")
        real(hold)

    monkeypatch.setattr(engine, "_set_holding", tell)
    return engine, told


async def until_told(told: list[bool], wanted: list[bool]) -> None:
    async with asyncio.timeout(20):
        while told != wanted:
            await asyncio.sleep(0.005)


@pytest.mark.load_sensitive
async def test_compaction_pause_expires_and_a_failed_resume_is_retried(settings: tuple[Engine, list[bool]]) -> None:
    engine, told = settings
    await engine.hold_compactions()
    await engine.hold_compactions()
    assert told == [True], "a second call only prolongs it"
    await until_told(told, [True, False, False])
    await asyncio.sleep(0)  # lets the callback of the release run
    async with asyncio.timeout(20):
        while len(told) == 3:
            await engine.hold_compactions()
            await asyncio.sleep(0.005)
    assert told[3] is True, "it can be held again"
    await until_told(told, [True, False, False, True, False])
    engine.close()


async def test_compaction_pause_may_expire_after_the_engine_is_closed(settings: tuple[Engine, list[bool]]) -> None:
    engine, told = settings
    await engine.hold_compactions()
    engine.close()
    await until_told(told, [True, False, False])


async def test_compactions_are_not_paused_while_level_0_has_too_many_files(
    settings: tuple[Engine, list[bool]], monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, told = settings
    monkeypatch.setattr(engines, "_LEVEL0_HELD_MAX", 0)
    await engine.hold_compactions()
    assert told == []
    engine.close()


def options_in_use(database: Path) -> dict[str, str]:
    """The options that RocksDB recorded when it last opened the database."""
    newest = max(database.glob("OPTIONS-*"), key=lambda path: path.name)
    lines = newest.read_text().splitlines()
    return {name.strip(): value for name, found, value in (line.partition("=") for line in lines) if found}


def test_each_start_uses_the_options_of_this_build(tmp_path: Path) -> None:
    earlier = Options(raw_mode=True)
    earlier.set_write_buffer_size(1 << 20)
    Rdict(str(tmp_path), earlier).close()
    for _ in range(2):
        Engine(tmp_path).close()
        used = options_in_use(tmp_path)
        assert used["filter_policy"].startswith("bloomfilter")
        assert used["write_buffer_size"] == str(engines.BUFFER_BYTES)
