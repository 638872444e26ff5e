"""SRV discovery, against a name server that the test runs itself."""

import pytest

from kvstore.discovery import DiscoveryError, find_members
from kvstore.kvctl.settings import resolve
from kvstore.settings.values import SettingsError

pytest.importorskip("dns", reason="needs the package dnspython")
from tests.support.name_server import NameServer

PLAIN = {"_etcd-client._tcp.a.test": [("m2.a.test", 1), ("m1.a.test", 2)]}


def test_members_are_ordered_by_srv_priority() -> None:
    with NameServer(PLAIN) as dns:
        assert find_members("a.test", dns=dns.address) == ["http://m2.a.test:1", "http://m1.a.test:2"]
        assert resolve({"discovery-srv": "a.test", "discovery-dns": dns.address}, {}).endpoints == (
            "http://m2.a.test:1",
            "http://m1.a.test:2",
        )


def test_tls_records_take_precedence_over_plain_records() -> None:
    with NameServer(PLAIN | {"_etcd-client-ssl._tcp.a.test": [("s.a.test", 3)]}) as dns:
        assert find_members("a.test", dns=dns.address) == ["https://s.a.test:3"]


def test_a_domain_may_have_several_clusters() -> None:
    with NameServer({"_etcd-server-b._tcp.a.test": [("m.a.test", 4)]}) as dns:
        assert find_members("a.test", "server", name="b", dns=dns.address) == ["http://m.a.test:4"]


def test_errors_name_the_missing_record_or_invalid_name_server() -> None:
    with NameServer(PLAIN) as dns:
        with pytest.raises(
            DiscoveryError, match=r"no SRV record _etcd-client-ssl\._tcp\.b\.test or _etcd-client\._tcp"
        ):
            find_members("b.test", dns=dns.address)
        given = {"discovery-srv": "a.test", "discovery-dns": dns.address, "insecure-discovery": "false"}
        with pytest.raises(
            SettingsError, match=r"--discovery-srv: there is no SRV record _etcd-client-ssl\._tcp\.a\.test$"
        ):
            resolve(given, {})
    for bad in ("dns.a.test", "127.0.0.1:x", "127.0.0.1:99999"):
        with pytest.raises(DiscoveryError, match="not a valid name server address"):
            find_members("a.test", dns=bad)
