"""Builds the programs of published Go modules, once per release, into a cache folder outside the tree.

This needs Go. Only one compiler runs at a time, because the builds need a lot of memory.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvstore-judges"
ETCD = "3.7.4"
KUBERNETES = "0.37.2"
H2SPEC = "2.2.1"
PARTS = {name: f"go.etcd.io/etcd/{name}/v3" for name in ("server", "etcdctl", "etcdutl", "tests")}
OURS = Path(__file__).with_name("go")  # the files that are added to the suites
STORAGE_PACKAGES = ("etcd3", "cacher")
FAILING_PACKAGES = ("etcdserver", "etcdserver/api/v3rpc", "storage/backend", "storage/mvcc")
Go = Callable[..., str]  # runs `go` with these arguments in a folder


def programs(release: str) -> tuple[Path, Go]:
    """A folder with the programs etcd, etcdctl and etcdutl, and what runs `go` there."""
    folder, go = _module("etcd", release, *PARTS.values())
    for name, part in ("etcdctl", "etcdctl"), ("etcdutl", "etcdutl"), ("etcd", "server"):
        if not (folder / name).exists():
            go("build", "-o", name, PARTS[part])
    return folder, go


def etcd(release: str) -> Path:
    """The folder of `programs`, with common.test and e2e.test, which run them, and tests/, where those find their
    certificates."""
    folder, go = programs(release)
    if not (folder / "ready").exists():
        for name in "common", "e2e":
            go("test", "-c", "-tags=e2e", "-o", f"{name}.test", f"{PARTS['tests']}/{name}")
        _copy(go, PARTS["tests"], folder / "tests")  # Tests write beside themselves.
        (folder / "ready").touch()
    return folder


def apiserver(release: str) -> Path:
    """The program of an API server for custom objects."""
    module = "k8s.io/apiextensions-apiserver"
    folder, go = _module("kubernetes", release, module)
    if not (folder / "apiserver").exists():
        go("build", "-o", "apiserver", module)
    return folder / "apiserver"


def h2spec() -> Path:
    """The program h2spec."""
    module = "github.com/summerwind/h2spec"
    folder, go = _module("h2spec", f"{H2SPEC}+incompatible", module)
    if not (folder / "h2spec").exists():
        # It has no go.mod, so nothing else pins its libraries.
        go("get", "golang.org/x/net@v0.62.0", "github.com/spf13/cobra@v1.10.2", "github.com/fatih/color@v1.19.0")
        go("build", "-o", "h2spec", f"{module}/cmd/h2spec")
    return folder / "h2spec"


def storage_tests(release: str) -> Path:
    """A folder with Kubernetes' etcd3.test and cacher.test, changed to start a program, and their sources."""
    module = "k8s.io/apiserver"
    folder, go = _module("kubernetes-storage", release, module)
    package = folder / "apiserver/pkg/storage/etcd3/testserver"
    if not package.exists():
        _copy(go, module, folder / "apiserver")
        _replace(package / "test_server.go", "func RunEtcd(", "func runEmbeddedEtcd(")
    if _add("run_server.go", package, folder / "ready"):
        for name in STORAGE_PACKAGES:
            go("-C", "apiserver", "test", "-c", "-vet=off", "-o", f"../{name}.test", f"./pkg/storage/{name}")
        (folder / "ready").touch()
    return folder


def robustness(release: str) -> Path:
    """A folder with robustness.test, an etcd that has failpoints, etcdctl, and tests/, which has the certificates."""
    folder, go = _module("etcd-robustness", release, *PARTS.values())
    package = folder / "tests/robustness"
    if not (folder / "etcd").exists():
        for name in "server", "tests":
            go("mod", "edit", f"-dropreplace={PARTS[name]}")
            _copy(go, PARTS[name], folder / name)
            go("mod", "edit", f"-replace={PARTS[name]}=./{name}")
        go("run", "go.etcd.io/gofail", "enable", *(f"server/{name}" for name in FAILING_PACKAGES))
        # The suite would not recognize today's gRPC error for a crash, and would wait a minute for the dead member.
        _replace(package / "failpoint/trigger.go", "read: connection reset", "connection reset")
        go("build", "-o", "etcdctl", PARTS["etcdctl"])
        go("build", "-o", "etcd", PARTS["server"])
    if _add("scenarios_test.go", package, folder / "ready"):
        go("test", "-c", "-vet=off", "-o", "robustness.test", f"{PARTS['tests']}/robustness")
        (folder / "ready").touch()
    return folder


def _replace(file: Path, old: str, new: str) -> None:
    file.write_text(file.read_text().replace(old, new))


def _copy(go: Go, module: str, target: Path) -> None:
    """Go keeps its modules read-only, and refuses an overlay for their files."""
    sources = go("list", "-m", "-f={{.Dir}}", module)
    subprocess.run(["cp", "-r", "--no-preserve=mode", "-T", sources, target], check=True)


def _add(name: str, package: Path, ready: Path) -> bool:
    """Put a file of ours into a package. Returns whether the package has to be built."""
    if not (package / name).exists() or (package / name).read_bytes() != (OURS / name).read_bytes():
        ready.unlink(missing_ok=True)
        shutil.copy(OURS / name, package)
    return not ready.exists()


def _module(name: str, release: str, *needs: str) -> tuple[Path, Go]:
    """A folder for what is built, and a function that runs `go` there."""
    if shutil.which("go") is None:
        sys.exit("this needs Go: https://go.dev/dl")
    folder = CACHE / f"{name}-{release}"
    folder.mkdir(parents=True, exist_ok=True)

    def go(*arguments: str) -> str:
        print("go", *arguments, file=sys.stderr, flush=True)
        environment = {**os.environ, "GOFLAGS": "-p=1 -mod=mod"}
        done = subprocess.run(
            ["go", *arguments], cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=True
        )
        return done.stdout.strip()

    if not (folder / "go.mod").exists():
        go("mod", "init", "suites")
        go("get", *(f"{module}@v{release}" for module in needs))
    return folder, go


if __name__ == "__main__":
    print(programs(sys.argv[1] if len(sys.argv) > 1 else ETCD)[0] / "etcd")
