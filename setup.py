"""What pyproject.toml cannot express: packing proto/, and compiling the request path if COMPILE_KVSTORE=1."""

import os
import runpy
import shutil
import sys
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

PLAIN_BUILD = "build/plain"


class BuildWithProtoFiles(build_py):
    """Copies the .proto files into the package, where `kvstore proto` finds them."""

    def run(self) -> None:
        super().run()
        for source in Path("proto").rglob("*.proto"):
            target = self.build_lib / Path("kvstore") / source
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, target)


if "bdist_wheel" in sys.argv:
    # setuptools packs all that its build folder holds, even the modules of another commit. Releases up to 0.4 never
    # empty their folder, build/lib, so nothing may stay there either.
    for folder in (PLAIN_BUILD, "build/lib"):
        shutil.rmtree(folder, ignore_errors=True)

commands = {"build_py": BuildWithProtoFiles}
if os.environ.get("COMPILE_KVSTORE") == "1":
    compiler = runpy.run_path("tools/compiler.py")  # a build cannot import from the project's folder
    setup(**compiler["setup_arguments"](commands))
else:
    setup(cmdclass=commands, options={"build": {"build_base": PLAIN_BUILD}})
