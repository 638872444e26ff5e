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
Go = Callable[..., str]  # runs `go` in a module's folder, with the given arguments


def programs(release: str) -> tuple[Path, Go]:
    """Build etcd, etcdctl and etcdutl. Return their folder, and a function that runs `go` in it."""
    folder, go = _module("etcd", release, *PARTS.values())
    for name, part in ("etcdctl", "etcdctl"), ("etcdutl", "etcdutl"), ("etcd", "server"):
        if not (folder / name).exists():
            go("build", "-o", name, PARTS[part])
    return folder, go


def etcd(release: str) -> Path:
    """Build etcd's programs and its suites common.test and e2e.test, and return their folder.

    The suites find their certificates in the subfolder tests/.
    """
    folder, go = programs(release)
    if not (folder / "ready").exists():
        for name in "common", "e2e":
            go("test", "-c", "-tags=e2e", "-o", f"{name}.test", f"{PARTS['tests']}/{name}")
        _copy(go, PARTS["tests"], folder / "tests")  # the tests write into their source folder
        (folder / "ready").touch()
    return folder


def apiserver(release: str) -> Path:
    """Build the Kubernetes API server for custom resources, and return its path."""
    module = "k8s.io/apiextensions-apiserver"
    folder, go = _module("kubernetes", release, module)
    if not (folder / "apiserver").exists():
        go("build", "-o", "apiserver", module)
    return folder / "apiserver"


def h2spec() -> Path:
    """Build h2spec and return its path."""
    module = "github.com/summerwind/h2spec"
    folder, go = _module("h2spec", f"{H2SPEC}+incompatible", module)
    if not (folder / "h2spec").exists():
        # h2spec has no go.mod, so its dependencies are pinned here.
        go("get", "golang.org/x/net@v0.62.0", "github.com/spf13/cobra@v1.10.2", "github.com/fatih/color@v1.19.0")
        go("build", "-o", "h2spec", f"{module}/cmd/h2spec")
    return folder / "h2spec"


def storage_tests(release: str) -> Path:
    """Build Kubernetes' etcd3.test and cacher.test, patched to start an external server instead of an embedded etcd.

    Return the folder with both programs and their sources.
    """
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


def etcd_with_failpoints(release: str) -> tuple[Path, Go]:
    """Build an etcd with failpoints. Return its folder, and a function that runs `go` in it."""
    folder, go = _module("etcd-robustness", release, *PARTS.values())
    if not (folder / "etcd").exists():
        for name in "server", "tests":
            go("mod", "edit", f"-dropreplace={PARTS[name]}")
            _copy(go, PARTS[name], folder / name)
            go("mod", "edit", f"-replace={PARTS[name]}=./{name}")
        go("run", "go.etcd.io/gofail", "enable", *(f"server/{name}" for name in FAILING_PACKAGES))
        go("build", "-o", "etcd", PARTS["server"])
    return folder, go


def robustness(release: str) -> Path:
    """Build robustness.test, etcdctl and an etcd with failpoints, and return their folder.

    The suite finds its certificates in the subfolder tests/.
    """
    folder, go = etcd_with_failpoints(release)
    package = folder / "tests/robustness"
    if not (folder / "etcdctl").exists():
        # Make the suite recognize the error that current gRPC returns for a crash. Otherwise it waits a minute for the
        # crashed member.
        _replace(package / "failpoint/trigger.go", "read: connection reset", "connection reset")
        go("build", "-o", "etcdctl", PARTS["etcdctl"])
    if _add("scenarios_test.go", package, folder / "ready"):
        go("test", "-c", "-vet=off", "-o", "robustness.test", f"{PARTS['tests']}/robustness")
        (folder / "ready").touch()
    return folder


def _replace(file: Path, old: str, new: str) -> None:
    file.write_text(file.read_text().replace(old, new))


def _copy(go: Go, module: str, target: Path) -> None:
    """Make a writable copy of a module. Go's own copy is read-only, and Go refuses overlays for it."""
    sources = go("list", "-m", "-f={{.Dir}}", module)
    subprocess.run(["cp", "-r", "--no-preserve=mode", "-T", sources, target], check=True)


def _add(name: str, package: Path, ready: Path) -> bool:
    """Copy one of this project's Go files into a package. Return whether the package must be built."""
    if not (package / name).exists() or (package / name).read_bytes() != (OURS / name).read_bytes():
        ready.unlink(missing_ok=True)
        shutil.copy(OURS / name, package)
    return not ready.exists()


def _module(name: str, release: str, *needs: str) -> tuple[Path, Go]:
    """Create a Go module that requires `needs`. Return its folder, and a function that runs `go` in it."""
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
