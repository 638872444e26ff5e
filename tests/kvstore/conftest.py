"""Fixtures for all tests of the package kvstore."""

import pytest

from kvstore.client.logs import log_once


@pytest.fixture(autouse=True)
def forget_logged_warnings():
    log_once.cache_clear()


@pytest.fixture
def level_0(monkeypatch):
    """Start each RunningMember at feature level 0, and let clients use it, to fill it as an old release would."""
    monkeypatch.setattr("kvstore.common.levels.FLOOR", 0)
    monkeypatch.setattr("tests.kvstore.store.services.member.RunningMember.level", 0)
