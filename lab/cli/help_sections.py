"""Sections of `--help` for the commands that have more than one screen of options."""

from __future__ import annotations

from decoupled_diloco.cli.help_sections import OPTIONS

_FAILURES = {
    "Chip failures": """--chips --mtbi-years --slice-chips --downscale-seconds --upscale-seconds --restart-seconds
        --return-seconds --return-shape --return-power --speed-spread --slowdowns-a-chip-year --slowdown-seconds
        --slowdown-factor --sites --site-failures-a-year --site-seconds --scavenged-share --night-hours""",
}
GOODPUT_SECTIONS = {"Common options": "--chips --learners --table --sensitivity --simulated-steps --seed", **_FAILURES}
RUN_SECTIONS = {
    "Common options": "--learners --steps --step-seconds --machines --megabit --cost-only --params",
    "Simulated learners and network": """--slowest --stragglers --late --late-seconds --absent --absence-seconds
        --latency-seconds --merge-ns --storage-seconds --kill-seconds --outage-seconds""",
    **_FAILURES,
    **OPTIONS,
}
