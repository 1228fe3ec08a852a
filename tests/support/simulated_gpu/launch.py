"""Runs a command, and all Python processes that it starts, with two simulated `cuda` devices.

Usage: python launch.py cuda|mps COMMAND...

In mode `mps`, the devices have no float64 and no pinned memory, like Apple's. They are still named `cuda`.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from importlib.metadata import distribution
from pathlib import Path

HERE = Path(__file__).resolve().parent


def build() -> Path:
    """Compile device.cpp for the installed PyTorch, unless this has been done, and return the library."""
    source, package = HERE / "device.cpp", distribution("torch")
    torch = Path(str(package.locate_file("torch")))
    key = hashlib.sha256(source.read_bytes() + package.version.encode()).hexdigest()[:16]
    library = Path(sys.prefix) / f"simulated-gpu-{key}.so"
    if library.exists():
        return library
    if sys.platform != "linux" or (torch / "lib/libtorch_cuda.so").exists():
        sys.exit("the simulated GPU needs Linux and a CPU build of PyTorch")
    if (compiler := shutil.which(os.environ.get("CXX", "g++"))) is None:
        sys.exit("the simulated GPU needs a C++20 compiler; install g++, or set CXX")
    print("compiling the simulated GPU, which takes up to a minute", file=sys.stderr)
    partial = library.with_suffix(f".{os.getpid()}")
    flags = ["-std=c++20", "-shared", "-fPIC", f"-I{torch}/include", f"-L{torch}/lib", f"-Wl,-rpath,{torch}/lib"]
    subprocess.run([compiler, str(source), *flags, "-lc10", "-ltorch_cpu", "-o", str(partial)], check=True)
    return partial.rename(library)


def main(arguments: list[str]) -> None:
    if len(arguments) < 2 or arguments[0] not in ("cuda", "mps"):
        sys.exit(__doc__)
    mode, *command = arguments
    environment = os.environ | {
        "SIMULATED_GPU": mode,
        "SIMULATED_GPU_LIBRARY": str(build()),
        "USE_HUB_KERNELS": "0",  # transformers would download kernels for a real GPU
        "PYTHONPATH": os.pathsep.join(filter(None, [str(HERE / "site"), os.environ.get("PYTHONPATH")])),
    }
    # There is no driver from which `diloco up` could learn of the devices, and divide them among its learners.
    environment.setdefault("CUDA_VISIBLE_DEVICES", "0,1")
    os.execvpe(command[0], command, environment)  # noqa: S606


if __name__ == "__main__":
    main(sys.argv[1:])
