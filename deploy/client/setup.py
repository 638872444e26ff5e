"""Builds the client package from the repository's sources, without the server's modules.

tests/project/test_package.py checks that the wheel holds exactly the modules that the client imports.
"""

import shutil
import sys
from pathlib import Path

from setuptools import find_packages, setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

REPOSITORY = Path("../..")
PLAIN_BUILD = "build/plain"
IS_SDIST = Path("PKG-INFO").exists()
SOURCE_ROOT = Path() if IS_SDIST else REPOSITORY

WHOLE_PACKAGES = [
    "kvstore.client*",
    "kvstore.common.codec",
    "kvstore.contrib*",
    "kvstore.rpc.client",
    "kvstore.rpc.wire",
    "kvstore.tasks*",
]
# The client's part of the packages that it shares with the server.
CLIENT_MODULES = {
    "kvstore": "__main__ discovery errors version",
    "kvstore.cli": "client_commands conversion help main options process replay worker worker_log worker_process "
    "worker_tasks",
    "kvstore.common": "accesses boot_clock client_urls descriptors durations event_loop hangups idempotency jitter "
    "key_ranges levels redaction reserved rpcs sizes streams transactions urls",
    "kvstore.common.queues": "offsets task_rules topics",
    "kvstore.member": "logs",
    "kvstore.pb": "auth_pb2 command_pb2 history_pb2 history_pb2_grpc keys_pb2 keys_pb2_grpc "
    "kv_pb2 peer_pb2 peer_pb2_grpc rpc_pb2 "
    "quota_pb2 quota_pb2_grpc rpc_pb2_grpc tasks_pb2 tasks_pb2_grpc",
    "kvstore.rpc": (
        "address certificate_address certificate_files certificate_policy lazy_log live_tls names options "
        "own_certificate tls"
    ),
}


def is_included(package: str, file: str) -> bool:
    names = CLIENT_MODULES.get(package)
    return names is None or Path(file).name == "py.typed" or Path(file).stem in ("__init__", *names.split())


class BuildClient(build_py):
    def find_package_modules(self, package, package_dir):
        modules = super().find_package_modules(package, package_dir)
        return [module for module in modules if is_included(package, module[2])]

    def find_data_files(self, package, src_dir):
        return [file for file in super().find_data_files(package, src_dir) if is_included(package, file)]


class SelfContainedSdist(sdist):
    """Puts the sources beside setup.py. setuptools would copy them to their relative paths, outside the archive."""

    def make_release_tree(self, base_dir, files):
        sources = {file for file in files if Path(file).is_relative_to(REPOSITORY)}
        own_files = [file for file in files if file not in sources]
        super().make_release_tree(base_dir, own_files)

        for source in sources:
            target = base_dir / Path(source).relative_to(REPOSITORY)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, target)


if "bdist_wheel" in sys.argv:
    # As in the repository's setup.py, no module of another commit may get into this wheel or an earlier release's.
    for folder in (PLAIN_BUILD, "build/lib"):
        shutil.rmtree(folder, ignore_errors=True)

setup(
    options={"build": {"build_base": PLAIN_BUILD}},
    packages=find_packages(SOURCE_ROOT, include=[*WHOLE_PACKAGES, *CLIENT_MODULES]),
    package_dir={"kvstore": (SOURCE_ROOT / "kvstore").as_posix()},
    cmdclass={"build_py": BuildClient, "sdist": SelfContainedSdist},
)
