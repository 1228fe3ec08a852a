"""Sections of `--help` and of the command reference, with the common commands and options first.

A command or option that is not listed here appears in a final section.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

import click

Item = TypeVar("Item")

_ALL_OPTIONS = "diloco.help_all"

COMMANDS = {
    "Train": "up join invite learner stop",
    "Monitor a run": "dashboard status report doctor",
    "Use the model": "export sample",
    "Deploy the services separately": "broker syncer evaluator keys",
    "Plan a run": "plan",
    "Get help": "docs",
}
COMMON_OPTIONS = {
    "up": "--run --learners --steps --epochs --max-time --device --data --resume",
    "syncer": "--broker --run --steps --epochs --max-time --learners --own-model --key --storage --redis",
    "learner": "--broker --key --device --data --name --run",
    "join": "--device --data --name",
    "plan": "--model --params --step-seconds --learners --machines --megabit --steps",
}
"""The options that each command's help lists first. Commands that are not named here have no sections."""
SHORT_HELP = {
    "up": """--via --advertise --host --wait-for --batch-sequences --sequence-length --inner-lr
        --private-data --divide --sync-every""",
}
"""These commands' `--help` lists only the common options and those named here. `--help-all` lists every option."""
OPTIONS = {
    "Other machines": "--via --advertise --host --wait-for",
    "Training": """--task --data --init --seed --batch-sequences --sequence-length --inner-lr --inner-optimizer
        --layers --width""",
    "Your own script": "--divide --private-data --local --join-options --share-model",
    "Evaluation": "--evaluator --eval-every --eval-device",
    "Synchronization": """--preset --sync-every --quorum --grace-seconds --codec-up --codec-down --fragments --overlap
        --max-lead --gamma""",
    "Merge, outer optimizer and adoption": """--weighting --flatten-gain --outer-lr --outer-momentum --outer-optimizer
        --adopt --exclude-outliers""",
    "Checkpoints and failures": """--dir --storage --checkpoint-every --keep-gb --lease-seconds
        --save-model --keep-serving --serve-finished --join-timeout --orphan-timeout --notice-seconds""",
    "Services and resources": "--broker-port --redis --redis-port --stop-redis --threads --memory-gb",
    "Monitoring and output": "--dashboard --dashboard-port --metrics-address --tensorboard --json --tape",
}


def command_sections(group: click.Group) -> dict[str, list[click.Command]]:
    """Return the visible subcommands by section title."""
    commands = {name: command for name, command in group.commands.items() if not command.hidden}
    if "up" not in commands:
        return {"Commands": list(commands.values())}
    return _sections(commands, COMMANDS, "Other commands")


def option_sections(command: click.Command, context: click.Context) -> dict[str, list[click.Option]]:
    """Return the visible options by section title."""
    options = {p.opts[0]: p for p in command.get_params(context) if isinstance(p, click.Option) and not p.hidden}
    if isinstance(command, SectionedCommand) and command.sections:
        return _sections(options, command.sections, "Other options")
    return {"Options": list(options.values())}


def _sections(items: Mapping[str, Item], titles: Mapping[str, str], rest: str) -> dict[str, list[Item]]:
    """Group `items` by section title, omitting empty sections.

    `titles` maps each title to the space-separated names of its items. All other items go under the title `rest`.
    """
    left = dict(items)
    sections = {title: [left.pop(name) for name in names.split() if name in left] for title, names in titles.items()}
    sections[rest] = list(left.values())
    return {title: members for title, members in sections.items() if members}


class SectionedCommand(click.Command):
    """A command or group whose help lists subcommands and options in sections.

    Args:
        sections: Space-separated options by section title. By default, those of `COMMON_OPTIONS` and `OPTIONS`.
    """

    def __init__(self, *arguments: Any, sections: Mapping[str, str] | None = None, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        if sections is None and self.name in COMMON_OPTIONS:
            sections = {"Common options": COMMON_OPTIONS[self.name], **OPTIONS}
        self.sections = sections or {}
        if self.name in SHORT_HELP:
            like_help: dict[str, Any] = {"is_flag": True, "is_eager": True, "expose_value": False}
            self.params.append(click.Option(["--help-all"], callback=_show_all, help="Show all options.", **like_help))

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if isinstance(self, click.Group):
            width = max(map(len, self.commands), default=0)
            for title, commands in command_sections(self).items():
                rows = [(str(each.name).ljust(width), each.get_short_help_str(limit=200)) for each in commands]
                with formatter.section(title):
                    formatter.write_dl(rows)
        for title, options in option_sections(self, ctx).items():
            if rows := [row for each in options if self._lists(each, ctx) and (row := each.get_help_record(ctx))]:
                with formatter.section(title):
                    formatter.write_dl(rows, col_max=26)

    def _lists(self, option: click.Option, context: click.Context) -> bool:
        if self.name not in SHORT_HELP or context.meta.get(_ALL_OPTIONS):
            return True
        listed = {"--help", "--help-all", *COMMON_OPTIONS[self.name].split(), *SHORT_HELP[self.name].split()}
        return not listed.isdisjoint(option.opts)


def _show_all(context: click.Context, _option: click.Parameter, is_given: object) -> None:
    if is_given and not context.resilient_parsing:
        context.meta[_ALL_OPTIONS] = True
        click.echo(context.get_help())
        context.exit()
