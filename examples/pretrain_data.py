"""Write 16 token shards for pretrain.py. The text is the source of Python's standard library, with bytes as tokens."""

import argparse
import sysconfig
from pathlib import Path

import numpy as np

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("folder", type=Path, nargs="?", default="tokens")
folder = parser.parse_args().folder

text = b"".join(file.read_bytes() for file in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
documents = np.frombuffer(text[: len(text) // 1024 * 1024], np.uint8).reshape(-1, 1024)
validation, *shards = np.array_split(np.random.default_rng(0).permutation(documents).astype(np.uint16), 17)
folder.mkdir(parents=True, exist_ok=True)
validation.tofile(folder / "validation.bin")
for index, shard in enumerate(shards):
    shard.tofile(folder / f"train-{index:04}.bin")
print(f"wrote {sum(shard.size for shard in shards):,} training tokens to {folder}")
