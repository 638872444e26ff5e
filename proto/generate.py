"""`make proto`: generates raft/pb and kvstore/pb from the .proto files.

    python proto/generate.py [OUT]      OUT: the folder of raft/ and kvstore/; default: the project's root

The generated imports are changed to point into our packages, and descriptors go into a pool of our own. In the default
pool they would keep other clients of etcd from being imported in the same process, since it accepts only one definition
of `etcdserverpb`.

Generated code refuses older libraries than its generator's own, whatever it uses of them. These checks are left out, so
that kvstore can be installed beside packages that need an older protobuf; pyproject.toml names the oldest that works.
"""

import re
import shutil
import sys
import tempfile
from importlib.resources import files
from pathlib import Path

from grpc_tools import protoc

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = {
    "raft": ["raft/v1/peer.proto"],
    "kvstore": [
        "mvccpb/kv.proto",
        "authpb/auth.proto",
        "leasepb/lease.proto",
        "etcdserverpb/rpc.proto",
        "v3lockpb/v3lock.proto",
        "v3electionpb/v3election.proto",
        "kvstore/v1/history.proto",
        "kvstore/v1/keys.proto",
        "kvstore/v1/tasks.proto",
        "kvstore/v1/quota.proto",
        "kvstore/v1/command.proto",
        "kvstore/v1/peer.proto",
    ],
}
IMPORT = re.compile(
    r"^(?P<from>from|import) (?P<folder>mvccpb|authpb|etcdserverpb|v3lockpb|v3electionpb|raft[./]v1|kvstore[./]v1)"
    r"(?: import|\.)(?: )?(?P<module>\w+_pb2)(?P<rest>.*)$",
    re.MULTILINE,
)
VERSION_CHECKS = re.compile(
    r"^from google\.protobuf import runtime_version as _runtime_version\n"
    r"|^_runtime_version\.ValidateProtobufRuntimeVersion\(\n.*?^\)\n"
    r"|^import warnings\n"
    r"|^GRPC_GENERATED_VERSION = .*?^    raise RuntimeError\(\n.*?^    \)\n",
    re.MULTILINE | re.DOTALL,
)
# The first statement of each generated function that uses grpc. Stubs do not use it.
USES_GRPC = re.compile(r"^( +)(?=context\.set_code\(|rpc_method_handlers = |return grpc\.)", re.MULTILINE)


def rewrite(text: str, package: str) -> str:
    """Makes generated code import from `package`.pb, use its pool, and take older libraries."""
    text = VERSION_CHECKS.sub("", text)
    if USES_GRPC.search(text):  # grpc is slow to import, and a client may never need it
        text = text.replace("\nimport grpc\n", "\n")
        text = USES_GRPC.sub(r"\1import grpc\n\1", text)
    text = IMPORT.sub(lambda m: f"from {package}.pb import {m['module']}{m['rest']}", text)
    text = text.replace(
        "from google.protobuf import descriptor_pool as _descriptor_pool",
        f"from {package}.pb import POOL as _POOL",
    )
    return text.replace("_descriptor_pool.Default()", "_POOL")


def generate(out: Path) -> None:
    """Writes <out>/<package>/pb/*_pb2*.py and .pyi for both packages."""
    scripts = Path(sys.executable).parent
    with tempfile.TemporaryDirectory() as scratch:
        for package, protos in PACKAGES.items():
            temp = Path(scratch) / package
            temp.mkdir()
            status = protoc.main(
                [
                    "protoc",
                    f"-I{ROOT / 'proto'}",
                    f"-I{files('grpc_tools') / '_proto'}",
                    f"--plugin=protoc-gen-mypy={scripts / 'protoc-gen-mypy'}",
                    f"--plugin=protoc-gen-mypy_grpc={scripts / 'protoc-gen-mypy_grpc'}",
                    f"--python_out={temp}",
                    f"--grpc_python_out={temp}",
                    f"--mypy_out=quiet:{temp}",
                    f"--mypy_grpc_out=quiet:{temp}",
                    *protos,
                ]
            )
            if status:
                raise SystemExit(f"protoc failed for {package} with status {status}")
            target = out / package / "pb"
            target.mkdir(parents=True, exist_ok=True)
            for old in target.glob("*_pb2*"):
                old.unlink()
            for made in sorted(temp.rglob("*_pb2*")):
                # raft's transport needs no stubs, and protoc also writes them for files without a service.
                if "_pb2_grpc" in made.name and (package == "raft" or "Stub" not in made.read_text()):
                    continue
                (target / made.name).write_text(rewrite(made.read_text(), package))
            shutil.rmtree(temp)


if __name__ == "__main__":
    generate(Path(sys.argv[1]) if len(sys.argv) > 1 else ROOT)
