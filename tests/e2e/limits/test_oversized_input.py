"""Input far beyond its limits is refused in one line, under a cap on memory and CPU time."""

import resource
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAMS = Path(sys.executable).parent
KVCTL = f"{PROGRAMS}/kvctl --endpoints=127.0.0.1:1"
DOUBLING = "".join(f"a{n}: &a{n} {{x: *a{n - 1}, y: *a{n - 1}, <<: [*a{n - 1}]}}\n" for n in range(1, 60))
WIDE = "".join(f"a{n}: &a{n} [{f'*a{n - 1},' * 100}]\n" for n in range(1, 9))
SETTINGS = {
    "nested": ("cors: " + "[" * 100_000, "nests its values more than 20 deep"),
    "aliases of lists": ("a0: &a0 x\n" + WIDE, "with those that aliases repeat"),
    "merged aliases": ("a0: &a0 {x: x}\n" + DOUBLING, "with those that aliases repeat"),
    "chained": ("a0: &a0 x\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}]\n" for n in range(99)), "more than 20 deep"),
    "circular": ("peer-transport-security: &a {x: *a}", "more than 20 deep"),
    "large": ("#" * 2**21, "is larger than 1 MiB"),
}


def refusal(command: str) -> str:
    def cap() -> None:
        resource.setrlimit(resource.RLIMIT_DATA, (1 << 30, 1 << 30))
        resource.setrlimit(resource.RLIMIT_CPU, (10, 10))

    done = subprocess.run(command, shell=True, preexec_fn=cap, capture_output=True, text=True, check=False)
    assert done.returncode in (1, 2), done.stderr[-500:]
    [line] = done.stderr.splitlines()
    assert len(line) < 500
    return line


@pytest.mark.parametrize("kind", SETTINGS)
def test_settings_file(tmp_path: Path, kind: str) -> None:
    content, reason = SETTINGS[kind]
    path = tmp_path / "settings.yaml"
    path.write_text(content)
    program = f"{KVCTL} get a --config" if kind == "nested" else f"{PROGRAMS}/kvstore serve --config-file"
    line = refusal(f"{program}={path}")
    assert str(path) in line
    assert reason in line


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (f"{KVCTL} put a </dev/zero", "the value on stdin is larger than 64 MiB"),
        (f"{KVCTL} txn </dev/zero", "the transaction is larger than 64 MiB"),
        (f"{KVCTL} txn /dev/zero", "the transaction is larger than 64 MiB"),
        (f"(echo; yes 'put a b' 2>&-) | {KVCTL} txn", "more than 100,000 lines"),
        (f"(echo; yes 'put a b' 2>&- | head -n 50000; echo x) | {KVCTL} txn", "it must begin with put"),
        (f"(printf '\\nput a \"'; head -c 60000000 /dev/zero) | {KVCTL} txn", "a quote is not closed"),
    ],
    ids=["value", "line", "file", "lines", "last line", "quote"],
)
def test_input_of_kvctl(command: str, reason: str) -> None:
    assert reason in refusal(command)
