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
        sources = go("list", "-m", "-f={{.Dir}}", PARTS["tests"])
        # Go keeps its modules read-only, and tests write beside themselves.
        subprocess.run(["cp", "-r", "--no-preserve=mode", "-T", sources, folder / "tests"], check=True)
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
