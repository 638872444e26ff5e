"""Leave the server's modules out of the packages that the client shares with it.

tests/test_package.py checks that the wheel holds exactly the modules that the client imports.
"""

from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

CLIENT_MODULES = {
    "kvstore": "discovery errors version",
    "kvstore.common": "client_urls descriptors durations idempotency key_ranges levels offsets redaction reserved "
    "sizes task_rules topics transactions urls",
    "kvstore.pb": "auth_pb2 command_pb2 history_pb2 history_pb2_grpc keys_pb2 keys_pb2_grpc "
    "kv_pb2 peer_pb2 peer_pb2_grpc rpc_pb2 "
    "quota_pb2 quota_pb2_grpc rpc_pb2_grpc tasks_pb2 tasks_pb2_grpc",
    "kvstore.rpc": "address certificate_address certificate_policy lazy_log names options tls",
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


setup(cmdclass={"build_py": BuildClient})
