"""Tiny datasets for the examples that fine-tune a pretrained model."""

from __future__ import annotations

import json
from pathlib import Path

from PIL import Image


def write_data(example: str) -> list[str]:
    """Write a dataset to the working directory, and return the example's arguments."""
    if example == "image_classifier":
        for row in range(20):
            folder = Path("images", ("red", "blue")[row % 2])
            folder.mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (32, 32), (255 * (1 - row % 2), 4 * row, 255 * (row % 2))).save(folder / f"{row}.png")
        return ["images", "32"]
    rows: list[object] = [{"text": f"{('awful', 'great')[row % 2]} film {row}", "label": row % 2} for row in range(26)]
    if example == "sft_lora":
        turns = (("system", "Hi"), ("user", "{}?"), ("assistant", "Arr"))
        rows = [{"messages": [{"role": role, "content": text.format(row)} for role, text in turns]} for row in range(6)]
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)), "utf-8")
    return ["rows.jsonl"]
