"""`python -m tests.kvstore.fuzz.guided.worker TARGET FOLDER [SECONDS SEED]`: fuzz for SECONDS, or replay the corpus.

    FOLDER/corpus/     the inputs that reach new code
           findings/   NAME is an input that fails, and NAME.txt its traceback
           current     the input that is being checked, in case it crashes the process
           result.json

All times are CPU times, so a busy or suspended machine causes no finding and does not shorten a run.
"""

import faulthandler
import gc
import hashlib
import json
import os
import resource
import signal
import sys
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from tests.kvstore.fuzz.guided import targets
from tests.kvstore.fuzz.guided.support import CUT

INPUT_BYTES_MAX = 8192
INPUT_SECONDS_MAX = 10
INPUT_MEMORY_MAX = 128 << 20  # how much one input may raise the peak resident memory
MEMORY_MAX = 2 << 30  # a limit for the whole process, which also catches leaks
SAVE_SECONDS = 5
NEVER = 10**8  # seconds; atheris's timeout uses the wall clock, and 0 does not disable it


def read_result(folder: Path) -> dict[str, Any]:
    path = folder / "result.json"
    return json.loads(path.read_text()) if path.exists() else {}


def update_result(folder: Path, **changes: Any) -> None:
    part = folder / "result.part"
    part.write_text(json.dumps(read_result(folder) | changes))
    part.replace(folder / "result.json")


def save_finding(folder: Path, name: str, data: bytes, text: str) -> None:
    """Save a failing input and its traceback. Only the shortest input is kept for each name."""
    path = folder / "findings" / name
    if not path.exists() or len(data) < path.stat().st_size:
        path.write_bytes(data)
        path.with_name(f"{name}.txt").write_text(text, errors="backslashreplace")


def _peak_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


class Worker:
    def __init__(self, target: ModuleType, folder: Path) -> None:
        self._target = target
        self._folder = folder
        self._current = os.open(folder / "current", os.O_WRONLY | os.O_CREAT)
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_MAX, MEMORY_MAX))
        faulthandler.enable()
        faulthandler.register(signal.SIGPROF, chain=True)  # unlike a Python handler, this also interrupts a loop in C

    def check(self, data: bytes) -> None:
        os.ftruncate(self._current, os.pwrite(self._current, data, 0))
        peak = _peak_bytes()
        signal.setitimer(signal.ITIMER_PROF, INPUT_SECONDS_MAX)
        try:
            self._target.check(data)
            assert _peak_bytes() - peak <= INPUT_MEMORY_MAX, f"the input took {(_peak_bytes() - peak) >> 20} MiB"
        except Exception as error:
            ours = [one for one in traceback.extract_tb(error.__traceback__) if one.filename.startswith(os.getcwd())]
            name = f"{type(error).__name__}-{Path(ours[-1].filename).stem}-{ours[-1].lineno}"
            save_finding(self._folder, name, data, traceback.format_exc())
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)

    def functions(self) -> list[FunctionType]:
        """Return the functions and methods of the target's modules."""
        prefixes = tuple(f"{name}." for name in self._target.MODULES)
        files = {module.__file__ for name, module in sys.modules.items() if f"{name}.".startswith(prefixes)}
        return [one for one in gc.get_objects() if type(one) is FunctionType and one.__code__.co_filename in files]

    def fuzz(self, seconds: float, random_seed: int) -> None:
        """Run atheris until the target has used `seconds` of CPU time, then exit the process."""
        import atheris

        for seed in self._target.seeds():
            (self._folder / "corpus" / hashlib.sha1(seed).hexdigest()).write_bytes(seed)
            self.check(seed)  # this loads the modules that are imported on demand
        for function in self.functions():
            atheris.instrument_func(function)
        words = self._folder / "words"
        words.write_text(
            "".join('"\\x' + word.hex(" ").replace(" ", "\\x") + '"\n' for word in [CUT, *self._target.WORDS])
        )
        inputs = 0
        saved = 0.0
        began = time.process_time()

        def check_and_count(data: bytes) -> None:
            nonlocal inputs, saved
            self.check(data)
            inputs, spent = inputs + 1, time.process_time() - began
            if spent >= min(saved + SAVE_SECONDS, seconds):
                saved = spent
                update_result(self._folder, inputs=inputs, seconds=spent)
                if spent >= seconds:
                    os._exit(0)  # exit here, because libFuzzer's own time limit counts wall time and not CPU time

        options = [
            f"-seed={random_seed}",
            f"-dict={words}",
            f"-max_len={INPUT_BYTES_MAX}",
            f"-timeout={NEVER}",
            f"-artifact_prefix={self._folder}/",
        ]
        atheris.Setup([sys.argv[0], *options, str(self._folder / "corpus")], check_and_count)
        atheris.Fuzz()

    def replay(self) -> None:
        """Check the corpus without atheris, and count the lines that it reaches in the target's own modules."""
        for seed in self._target.seeds():
            self.check(seed)
        ours = [one for one in self.functions() if one.__module__.startswith(("kvstore.", "raft."))]
        lines = {line for function in ours for line in _lines(function.__code__)}
        files = {file for file, _ in lines}
        missed = set(lines)

        def trace(frame: FrameType, event: str, _: object) -> Any:
            missed.discard((frame.f_code.co_filename, frame.f_lineno))
            return trace if frame.f_code.co_filename in files else None

        sys.settrace(trace)
        for path in sorted((self._folder / "corpus").iterdir()):
            self.check(path.read_bytes())
        sys.settrace(None)
        (self._folder / "missed").write_text("".join(f"{file}:{line}\n" for file, line in sorted(missed)))
        update_result(self._folder, lines=len(lines), reached=len(lines) - len(missed))


def _lines(code: CodeType) -> Iterator[tuple[str, int]]:
    yield from ((code.co_filename, line) for _, _, line in code.co_lines() if line and line != code.co_firstlineno)
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _lines(inner)


if __name__ == "__main__":
    worker = Worker(targets.load(sys.argv[1]), Path(sys.argv[2]))
    if sys.argv[3:]:
        worker.fuzz(float(sys.argv[3]), int(sys.argv[4]))
    else:
        worker.replay()
