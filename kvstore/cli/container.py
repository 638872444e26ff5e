"""The entry point of the container image: `kvstore serve`, with a cluster key unless the settings choose otherwise.

A key is created only for a member without data, since it would lock out the clients of a cluster that ran without one.
That member must also be alone, or share the key's volume with the others, since members with different keys never meet.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.cli.etcd import go_flags
from kvstore.cli.serve import USAGE_ERROR
from kvstore.common import hangups
from kvstore.common.fsync import sync_directory
from kvstore.common.paths import exists
from kvstore.settings.clustering import has_data
from kvstore.settings.flags import SETTINGS
from kvstore.settings.sources import merge_sources
from kvstore.settings.values import SettingsError, Values

# The image's working directory is its volume.
OWN_KEY: Final = Path("cluster.key")
ROOT_CREDENTIALS: Final = Path("root")
KVCTL_FILE: Final = Path(".config/kvctl.yaml")
SHARED_KEY_VARIABLE: Final = "SHARED_CLUSTER_KEY"  # the path of a key in a volume that all members mount
# The image's defaults for a member without a key. A key has defaults of its own.
PLAIN_URLS: Final = {
    "ETCD_LISTEN_PEER_URLS": "http://127.0.0.1:2380",
    "ETCD_LISTEN_CLIENT_URLS": "http://0.0.0.0:2379",
    "ETCD_ADVERTISE_CLIENT_URLS": "http://localhost:2379",
}
_URL_FLAGS: Final = (
    *("listen-client-urls", "listen-client-http-urls", "advertise-client-urls"),
    *("listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster", "join"),
)


def member_variables(flags: Mapping[str, str], environment: Mapping[str, str]) -> dict[str, str]:
    """Return the member's environment, given the container's. Raises SettingsError."""
    secure = {name: text for name, text in environment.items() if PLAIN_URLS.get(name) != text}
    values = _values(flags, secure)
    if values.text("cluster-key"):
        return dict(environment) if values.boolean("moving-to-cluster-key") else secure
    shared_key = environment.get(SHARED_KEY_VARIABLE)
    if _chooses_otherwise(values) or not (shared_key or _is_alone(values)):
        return dict(environment)
    return secure | {"KVSTORE_CLUSTER_KEY": shared_key or str(OWN_KEY.absolute())}


def _values(flags: Mapping[str, str], environment: Mapping[str, str]) -> Values:
    return merge_sources(flags, environment, {}, file_alone=False).values


def _chooses_otherwise(values: Values) -> bool:
    return (
        any(map(values.boolean, ("insecure", "auto-tls", "peer-auto-tls")))
        or any(map(values.text, ("cert-file", "peer-cert-file")))
        or any(values.given(flag) and "http://" in values.text(flag) for flag in _URL_FLAGS)
    )


def _is_alone(values: Values) -> bool:
    names = {member.partition("=")[0] for member in values.listed("initial-cluster")}
    return len(names) <= 1 and not values.text("join") and not values.text("discovery-srv")


def _prepare(flags: Mapping[str, str]) -> dict[str, str]:
    """Provide the files that the member and kvctl need, and return the member's environment."""
    variables = member_variables(flags, os.environ)
    values = _values(flags, variables)
    key = values.path("cluster-key")
    root = ROOT_CREDENTIALS.absolute()
    kvctl_options = f"cacert: {root}/ca.crt\ncert: {root}/tls.crt\nkey: {root}/tls.key\n"
    if key is None or _values(flags, os.environ).text("cluster-key"):
        with suppress(OSError):  # the options of an earlier start would keep kvctl from reaching this member
            if KVCTL_FILE.read_text() == kvctl_options:
                KVCTL_FILE.unlink()
        return variables

    if not exists(key):
        data_dir = values.path("data-dir") or Path(f"{values.text('name')}.kvstore")
        if has_data(data_dir):
            raise SettingsError(
                f"{data_dir} has data, but there is no cluster key in {key}. If the member ran without TLS, set "
                "KVSTORE_INSECURE=true to keep it open to everybody. Otherwise mount the key's volume again, or run "
                f"`kvstore key create {key}` and give all clients new credentials"
            )
        _create(key)
    subprocess.run(["kvstore", "key", "credentials", key, "root", root, "--days=3650"], check=True)
    KVCTL_FILE.parent.mkdir(exist_ok=True)
    KVCTL_FILE.write_text(kvctl_options)
    return variables


def _create(key: Path) -> None:
    """Create the key whole or not at all. Of members that start together, the first one wins."""
    from kvstore.member.cluster_key import new_cluster_key

    with tempfile.NamedTemporaryFile(dir=key.parent, buffering=0) as file, suppress(FileExistsError):
        file.write(new_cluster_key())
        os.fsync(file.fileno())
        os.link(file.name, key)
        print(f"kvstore: created the cluster key {key}", file=sys.stderr)
    sync_directory(key.parent)


def main() -> None:
    hangups.hold()
    arguments = sys.argv[1:]
    try:
        flags = go_flags(arguments)
        # `kvstore serve` itself responds to --help and to a misspelt flag.
        variables = _prepare(flags) if flags.keys() <= SETTINGS.keys() else dict(os.environ)
    except SettingsError as error:
        print(f"kvstore: {error}", file=sys.stderr)
        sys.exit(USAGE_ERROR)
    except OSError as error:
        sys.exit(f"kvstore: the cluster key and root's credentials need a volume that this user can write: {error}")
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)
    os.execvpe("kvstore", ["kvstore", "serve", *arguments], variables)


if __name__ == "__main__":
    main()
