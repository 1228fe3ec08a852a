"""A run's report: the dashboard as one HTML file, and its evaluations as CSV."""

from __future__ import annotations

import csv
from pathlib import Path

from ...common.errors import SettingError
from ...common.files import replacing, write_text
from ..read_status import RunSource
from .page import render_page
from .view import RunView

COLUMNS = ("seconds", "t", "part", "size", "val_loss", "cpu_seconds")


def render_report(source: RunSource) -> str:
    return render_page(RunView(source).read())


def write_report(source: RunSource, to: Path | None = None) -> list[Path]:
    """Write the report, and return the files written.

    Args:
        source: The run, which need not have finished.
        to: The HTML file. Defaults to report.html in the run's folder, next to which a run with evaluations also gets
            metrics.csv; without a folder, to RUN.html in the working directory.

    Raises:
        SettingError: A file cannot be written.
    """
    folder = source.folder if to is None else None
    paths = [to or (folder.path / "report.html" if folder else Path(f"{source.run}.html"))]
    try:
        write_text(paths[0], render_report(source))
        if folder and (evaluations := folder.evaluations()):
            paths.append(folder.path / "metrics.csv")
            with (
                replacing(paths[1]) as temporary,
                temporary.open("w", newline="", encoding="utf-8", errors="backslashreplace") as file,
            ):
                table = csv.DictWriter(file, COLUMNS, restval=0.0, extrasaction="ignore")
                table.writeheader()
                table.writerows(evaluations)
    except OSError as error:
        raise SettingError(f"cannot write {paths[-1]}: {error.strerror}; use `diloco report --to FILE`") from error
    return paths
