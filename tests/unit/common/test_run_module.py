from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from decoupled_diloco.common.process.run_module import module_command


@pytest.mark.parametrize("safe_path", ["", "1"])
def test_a_module_imports_from_pythonpath_but_not_from_the_working_directory(tmp_path: Path, safe_path: str) -> None:
    (tmp_path / "random.py").write_text("raise SystemExit('shadowed')")
    (library := tmp_path / "library").mkdir()
    (library / "program.py").write_text("import random, sys; print(__name__, sys.argv[1:], sys.path[0])")
    environment = os.environ | {"PYTHONPATH": str(library), "PYTHONSAFEPATH": safe_path}
    output = subprocess.check_output([*module_command("program"), "-x"], cwd=tmp_path, env=environment, text=True)
    assert output == f"__main__ ['-x'] {library}\n"
