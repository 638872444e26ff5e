"""Run these tests with `pytest`. The fixtures start the stores, so no server has to be running."""

import base64
import json
import urllib.request

from features import Features


def test_a_feature_is_turned_on(kvstore):
    features = Features(kvstore)
    features.turn_on("search")
    assert features.are_on() == ["search"]


def test_each_test_has_an_empty_store(kvstore):
    assert Features(kvstore).are_on() == []


def test_any_client_of_etcd_can_look(kvstore):
    Features(kvstore).turn_on("search")
    key = base64.b64encode(b"features/search").decode()
    with urllib.request.urlopen(f"{kvstore.url}/v3/kv/range", json.dumps({"key": key}).encode()) as response:
        assert json.load(response)["count"] == "1"


def test_features_survive_the_death_of_the_leader(kvstore_cluster):
    features = Features(str(kvstore_cluster))
    features.turn_on("search")
    kvstore_cluster.leader().kill()
    assert features.are_on() == ["search"]
