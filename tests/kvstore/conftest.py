"""Fixtures for all tests of the package kvstore."""

import pytest

from kvstore.client.logs import log_once


@pytest.fixture(autouse=True)
def forget_logged_warnings():
    log_once.cache_clear()


@pytest.fixture
def level_0(monkeypatch):
    """Start each RunningMember at feature level 0, like a cluster that was upgraded from 0.1."""
    monkeypatch.setattr("tests.kvstore.services.member.RunningMember.level", 0)
