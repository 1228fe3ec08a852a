"""`diloco invite`, and how `diloco join` and `diloco doctor` read an invitation."""

from __future__ import annotations

import getpass
import os
import sys
from collections.abc import Sequence
from typing import Any

import click
from click.core import ParameterSource

from ..common.config import INVITATION_VARIABLE
from ..common.errors import SettingError
from ..common.process.stdio import echo
from ..common.redaction import is_invitation
from ..common.run.folder import RunFolder, find_run
from .environment import EnvironmentCommand

# Accept several words: if a line break has split the invitation, click's error would print a part of the secret.
INVITATION_ARGUMENT = click.argument("invitation", metavar="[INVITATION]", nargs=-1)


class JoinCommand(EnvironmentCommand):
    """A command that stores the words after `--` as `command`. click alone would mix them with the invitation."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:end])
        ctx.params["command"] = tuple(args[end + 1 :])
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "[-- COMMAND]"]


def read_invitation(words: Sequence[str], *, prompt: bool) -> dict[str, Any]:
    """Return the options `broker` and `key` from the invitation in `words` or in the environment.

    Args:
        words: The command's positional arguments.
        prompt: Whether to ask for a missing invitation. Otherwise, the result is empty.

    Raises:
        SettingError: The invitation is invalid.
    """
    from ..common.net.invitation import Invitation

    text = "".join(words) or os.environ.get(INVITATION_VARIABLE)
    if not (text or prompt):
        return {}
    try:
        invitation = Invitation.parse(text or _ask())
    except SettingError as error:
        if prompt and len(words) > 1:
            raise SettingError(f"{error}. If you meant to run a command, put `--` before it") from None
        raise
    context = click.get_current_context()
    options = {"broker": invitation.brokers, "key": invitation.key}
    return {
        name: options[name] for name in options if context.get_parameter_source(name) != ParameterSource.COMMANDLINE
    }


def _ask() -> str:
    """Read an invitation from the terminal without showing it, or else from standard input."""
    line = getpass.getpass("Paste the invitation (it is not shown): ") if sys.stdin.isatty() else sys.stdin.readline()
    if not line.strip():
        raise SettingError(
            f"no invitation was given; pass it as an argument or in {INVITATION_VARIABLE}. `diloco invite` prints it "
            "on the hub"
        )
    return next(filter(is_invitation, line.split()), line)  # the whole join command may have been pasted


@click.command(cls=EnvironmentCommand)
@click.argument("folder", metavar="[RUN]", default="", type=find_run)
@click.option(
    "--name",
    "invitee",  # a learner's DILOCO_NAME must not select a key
    default="",
    help="Use a separate invitation with this name, which can be revoked on its own. Defaults to the shared one.",
)
@click.option("--revoke", is_flag=True, help="Revoke the invitation, and disconnect the learners that use it.")
def invite(folder: RunFolder, invitee: str, *, revoke: bool) -> None:
    """Print the invitation with which other machines join a run.

    RUN is the name or folder of a run that was started with --via, --advertise or --host. Defaults to the most recent
    run in runs/. The invitation is a secret: its holder can read the model and contribute.

    Example: diloco invite my-run

    Example: diloco invite my-run --name alice --revoke
    """
    from ..launcher.hub import REMOTE, invitation_for, revoke_invitation

    if revoke:
        revoke_invitation(folder, invitee or REMOTE)
        echo("the invitation is revoked; omit --revoke to create a new one")
    else:
        echo(invitation_for(folder, invitee or REMOTE).text())
