"""`python -m bench.on_build FOLDER MODULE ...` runs a module with the kvstore in that folder.

The package `bench` is already imported by then, so every build and checkout gets this checkout's workloads.
"""

import os
import runpy
import sys

if __name__ == "__main__":
    os.chdir(sys.argv.pop(1))
    sys.path[0] = os.getcwd()
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
