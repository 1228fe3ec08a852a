"""Formats sizes, rates and times for people, each in the unit that fits its magnitude. None becomes a dash."""

from __future__ import annotations

import math


def size(count: float | None) -> str:
    """Format a number of bytes.

    >>> size(1_536_000), size(999_999)
    ('1.5 MB', '1.0 MB')
    """
    if count is None:
        return "-"
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def bit_rate(mbit: float | None) -> str:
    """Format a rate that is given in Mbit/s.

    >>> bit_rate(0.00769), bit_rate(20), bit_rate(12_500)
    ('7.69 kbit/s', '20 Mbit/s', '12.5 Gbit/s')
    """
    if mbit is None:
        return "-"
    if 0 < mbit < 0.9995:
        return f"{mbit * 1000:.3g} kbit/s"
    return f"{mbit:.3g} Mbit/s" if mbit < 999.5 else f"{mbit / 1000:.3g} Gbit/s"


def rounded_time(seconds: float | None) -> str:
    """Format a length of time, with two or three significant digits.

    >>> [rounded_time(seconds) for seconds in (0.0004, 0.25, 3.14, 75, 150, 4500, 9000, 604_800)]
    ['0.4 ms', '250 ms', '3.1 s', '75 s', '2.5 min', '75 min', '2.5 h', '7 days']
    """
    if seconds is None or not math.isfinite(seconds):
        return "-"
    if 0 < seconds < 0.9995:
        count = seconds * 1000
        unit = "ms"
    elif seconds < 120:
        count = seconds
        unit = "s"
    elif seconds < 2 * 3600:
        count = seconds / 60
        unit = "min"
    elif seconds < 2 * 86_400:
        count = seconds / 3600
        unit = "h"
    else:
        count = seconds / 86_400
        unit = "days"
    return f"{count:.2g} {unit}" if count < 10 else f"{count:.0f} {unit}"
