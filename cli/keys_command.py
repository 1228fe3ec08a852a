"""`diloco keys`: create, list and revoke client keys."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import click

from ..common.errors import SettingError
from ..common.process.stdio import deliver, echo
from .environment import EnvironmentGroup
from .options_from_settings import PATH

_STDOUT = Path("-")
_DIRECTORY = click.option(
    "--dir",
    "keys",  # shares its environment variable with `diloco broker --keys`
    type=PATH,
    default=Path("keys"),
    show_default=True,
    help="The broker's key folder (`diloco broker --keys`).",
)
_ROLE = click.option(
    "--role",
    type=click.Choice(["syncer", "learner", "observer"]),
    required=True,
    help="Role of the client. An observer, such as the evaluator, reads the model but sends no deltas.",
)
_RUN = click.option("--run", required=True, help="Run that the key is valid for.")
_NAME = click.option(
    "--name", required=True, help="Allowed client name. The key also covers NAME-*, so several clients can share it."
)


@click.group(cls=EnvironmentGroup, invoke_without_command=True)
@click.pass_context
def keys(context: click.Context) -> None:
    """Create, list and revoke client keys for a broker.

    Example: diloco keys new --role learner --run my-run --name alice
    """
    if context.invoked_subcommand is None:
        echo(context.get_help())


@keys.command()
@_ROLE
@_RUN
@_NAME
@_DIRECTORY
@click.option(
    "--out",
    type=PATH,
    help="Output key file, or - for standard output. Defaults to RUN.ROLE.NAME.key in the working directory.",
)
@click.option(
    "--may-stop",
    "grant_stop",  # a learner's DILOCO_MAY_STOP must not grant this permission to new keys
    is_flag=True,
    help="Allow the key's holder to stop the run, by early stopping or `diloco stop`. Syncer keys always can. "
    "This guards only against accidents: any learner can end a run by reporting false progress.",
)
def new(keys: Path, out: Path | None, *, grant_stop: bool, **grant: Any) -> None:
    """Create a key for a client.

    Anyone who has the key file can authenticate with it, so transfer it over a secure channel. A running broker accepts
    the key within about two seconds.

    Example: diloco keys new --role learner --run my-run --name alice
    """
    from ..common.net.auth_keys import new_key, revoke

    path = out or Path("{run}.{role}.{name}.key".format(**grant))
    if path != _STDOUT and path.exists():
        raise SettingError(f"{path} already exists; choose a different --out, or remove the file")
    key = new_key(keys, may_stop=grant_stop, **grant)
    try:
        if path == _STDOUT:
            deliver(key.text())
        else:
            key.save(path)
    except BaseException as cause:
        revoke(keys, **grant)
        if isinstance(cause, OSError):  # raised by `deliver`
            why = f"cannot write the key to standard output: {cause.strerror}; no key was created"
            raise SettingError(why) from cause
        raise
    if path != _STDOUT:
        echo(f"{path}: {key.role} key for run {key.run}, valid for the names {key.name} and {key.name}-*")


@keys.command("list")
@_DIRECTORY
def list_keys(keys: Path) -> None:
    """List the keys that the broker accepts: run, role and name."""
    from ..common.net.auth_keys import KeyRing

    for grant in KeyRing(keys).grants:
        note = "  (may stop the run)" if grant.may_stop else ""
        echo(f"{grant.run:<20} {grant.role:<10} {grant.name}{note}")


@keys.command()
@_ROLE
@_RUN
@_NAME
@_DIRECTORY
def revoke(keys: Path, **grant: Any) -> None:
    """Revoke a key.

    A running broker disconnects the key's clients within about two seconds. The key file itself is not needed.

    Example: diloco keys revoke --role learner --run my-run --name alice
    """
    from ..common.net.auth_keys import revoke as revoke_key

    echo(f"revoked the key of {revoke_key(keys, **grant)}")


@keys.command()
@_RUN
@click.option(
    "--dir",
    "folders",
    type=PATH,
    default=Path("keys"),
    show_default=True,
    help="Parent folder for the per-role folders.",
)
def init(folders: Path, run: str) -> None:
    """Create all keys and passwords that compose.yaml needs.

    Each role gets a folder, mounted as a separate volume. Existing keys and passwords are kept.
    """
    from .container_credentials import init as create_missing

    created = create_missing(folders, run)
    echo(f"keys for run {run}: {'created ' + ', '.join(created) if created else 'all exist already'}")


@keys.command()
@click.argument("name")
@_RUN
@click.option(
    "--create", is_flag=True, help="Create the Secret in the current pod's namespace, unless it already exists."
)
def secret(name: str, run: str, *, create: bool) -> None:
    """Print a Kubernetes Secret with new keys for the Helm chart.

    The chart creates this Secret itself, unless you set keys.existingSecret to NAME.

    Example: diloco keys secret my-keys --run my-run | kubectl create -f -
    """
    from .kubernetes_secret import create_in_cluster, new_secret

    manifest = new_secret(name, run)
    if create:
        echo(f"Secret {name} {'created' if create_in_cluster(manifest) else 'exists already; its keys are kept'}")
    else:
        echo(json.dumps(manifest, indent=1))
