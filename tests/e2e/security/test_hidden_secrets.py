"""No error or log line repeats a secret that a setting holds by mistake, such as a key in place of its file's path."""

import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.client import SyncClient, errors
from kvstore.rpc import ChannelTls
from kvstore.settings.file import read_mapping
from kvstore.settings.values import SettingsError
from tests.support.certificates import KeyFiles
from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.programs import shared_kvctl

SECRET = "c2VjcmV0/c2VjcmV0"  # base64 may look like a path
PEER_FILES = "--peer-cert-file=root/tls.crt --peer-key-file=root/tls.key"
MISTAKES = {
    "--cluster-key": "serve --cluster-key={}",
    "--peer-key-file": "serve --peer-cert-file=root/tls.crt --peer-key-file={}",
    "--peer-client-key-file": f"serve {PEER_FILES} --peer-client-cert-file=root/tls.crt --peer-client-key-file={{}}",
    "--auth-token: (": "serve --auth-token=jwt,sign-method=HS256,priv-key={}",
    "--auth-token: must": "serve --auth-token={}",
    "--discovery-token": "serve --discovery-token={}",
    "--config-file": "serve --config-file={}",
    "--join": "serve --join=https://ann:c2VjcmV0@127.0.0.1:1",
    "cannot be read": "key credentials {} root out",
    "is PEM text": "key credentials -----BEGIN{} root out",  # a key in PEM looks like an option
    "an argument is PEM": "key -----BEGIN{}",
}


@pytest.mark.parametrize("expected", MISTAKES)
def test_kvstore_names_the_setting_but_not_its_value(tmp_path: Path, expected: str) -> None:
    KeyFiles(tmp_path).root.rename(tmp_path / "root")
    words = MISTAKES[expected].format(SECRET).split()
    if words[0] == "serve":
        scheme = "https" if "--cluster-key" in words[1] else "http"
        client, peer = (f"{scheme}://127.0.0.1:{port}" for port in free_ports(2))
        words += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}", f"--listen-peer-urls={peer}"]
    done = subprocess.run(
        [sys.executable, "-m", "kvstore", *words], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode != 0
    assert expected in done.stderr
    assert "c2VjcmV0" not in done.stdout + done.stderr


def test_clients_do_not_repeat_a_token_or_a_key(tmp_path: Path) -> None:
    files = KeyFiles(tmp_path)
    with Cluster(1, tmp_path, tls=files) as cluster:
        url = cluster.members[0].client_url
        for options in (
            {"tls": ChannelTls(ca_file=files.ca), "token_file": SECRET},
            {"tls": ChannelTls(ca_file=files.ca, cert_file=files.client.cert, key_file=SECRET), "dial_timeout": 0.5},
        ):
            with pytest.raises(errors.ClientError, match="a hidden name") as raised, SyncClient(url, **options) as one:
                one.get("a")
            assert "c2VjcmV0" not in str(raised.value)
    command = [shared_kvctl(), f"--endpoints={url}", f"--token-file={SECRET}", "get", "a"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "--token-file: (a hidden name" in done.stderr


@pytest.mark.parametrize("password", ["*{}", "!{}", "!{}!a", "!a'{}"])
def test_password_that_looks_like_yaml_is_not_repeated(tmp_path: Path, password: str) -> None:
    path = tmp_path / "kvctl.yaml"
    path.write_text(f"password: {password.format('c2VjcmV0')}\n")
    with pytest.raises(SettingsError, match=r"is not YAML: .* line 1, column 11") as raised:
        read_mapping(path, "--config")
    assert "c2VjcmV0" not in str(raised.value)
