"""Write a small question-answering dataset from the docstrings of Python's standard library, for sft.yaml."""

import ast
import json
import random
import sysconfig
from pathlib import Path

TRAIN_ROWS, TEST_ROWS = 960, 96
FOLDER = Path("docstrings-data")

questions = {}  # by answer, so that no answer is in both splits
for path in sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py")):
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.FunctionDef) and not node.name.startswith("_"):
            summary = (ast.get_docstring(node) or "").partition("\n")[0]
            if summary.endswith("."):
                questions[summary] = f"In Python's {path.stem} module, what does {node.name}() do?"

rows = [{"prompt": f"{question}\n", "completion": answer} for answer, question in questions.items()]
rows = random.Random(0).sample(rows, TRAIN_ROWS + TEST_ROWS)
FOLDER.mkdir(exist_ok=True)
for name, split in (("train", rows[:TRAIN_ROWS]), ("test", rows[TRAIN_ROWS:])):
    file = FOLDER / f"{name}.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in split), encoding="utf-8")
    print(f"wrote {len(split)} rows to {file}")
