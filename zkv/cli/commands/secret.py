"""`zkv admin secret`: create secret files, and rotate the secret of a running cluster."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

import click

from zkv.cli.commands.users import shared
from zkv.cli.common.options import SECRET_OPTION, CommandGroup, UserPath, resolve_manager
from zkv.cli.common.output import echo
from zkv.cli.common.partial_work import print_result
from zkv.errors import UsageError

if TYPE_CHECKING:
    from zkv.runtime.transport.secret import Secret, SecretSource

EPILOG: Final = """\
Examples:

  zkv admin secret new cluster.secret                             for nodes, managers and operators
  zkv admin secret client app.secret --secret cluster.secret      for applications: all data, but no administration
  zkv admin secret client view.secret --secret cluster.secret --read-only
  zkv admin secret shared off                                     accept only users and members

Pass a secret file to a process or command with --secret FILE or ZKV_SECRET_FILE. Clients and commands also
take its text from ZKV_SECRET. `zkv admin user` creates secrets that open only some namespaces.

To rotate the secret without downtime, run add, switch and retire, in that order. After each step, copy the file
to all machines; running processes reload it within a second.
"""
_RENEW_CLIENTS: Final = "Create new files for the clients, and export those of the users."


@click.group(cls=CommandGroup, epilog=EPILOG)
def secret() -> None:
    """Create and rotate the secrets that secure a cluster."""


@secret.command()
@click.argument("file", type=UserPath(readable=False))
def new(file: str) -> None:
    """Create a cluster secret. FILE grants full access to the cluster.

    If FILE is -, the secret is printed as one line.
    """
    from zkv.runtime.transport.secret import Secret, one_line_of, write_secrets

    if file == "-":
        echo(one_line_of([Secret.new()]))
        return
    write_secrets(file, [Secret.new()], replace=False)
    print_result(f"created the cluster secret {file}: start the manager and the nodes with --secret {file}")


@secret.command()
@click.argument("file", type=UserPath(readable=False))
@click.option("--read-only", is_flag=True, help="Allow reads only.")
@click.option("--secret", **SECRET_OPTION)
def client(file: str, read_only: bool) -> None:
    """Derive a client secret from the cluster's secret.

    The client secret is written to FILE. An existing FILE is replaced if it holds a secret of the same kind. If FILE
    is -, the secret is printed as one line, for ZKV_SECRET or as the password of a Redis client.
    """
    from zkv.runtime.transport.secret import CLIENT, MEMBER, READER, one_line_of, read_secrets, write_secrets

    source = _cluster_secret()
    role = READER if read_only else CLIENT
    derived = [secret.for_role(role) for secret in read_secrets(source, of_member=True)]
    if file == "-":
        echo(one_line_of(derived))
        return
    if os.path.exists(file):
        existing = read_secrets(file)[0]
        if existing.user or existing.role != role:
            advice = {MEMBER: "", CLIENT: ", or omit --read-only", READER: ", or pass --read-only"}[existing.role]
            if existing.user:
                advice = f", or renew it with `zkv admin user export {existing.user} --output {file}`"
            raise UsageError(f"{file} holds {existing.description}: choose another file{advice}")
    write_secrets(file, derived, replace=True)
    print_result(
        f"created {file}, which lets clients {'read' if read_only else 'read and write'}: set ZKV_SECRET_FILE={file}"
    )


@secret.command()
@click.option("--secret", **SECRET_OPTION)
def token() -> None:
    """Print the token of the cluster's web page.

    The token opens every key. Append it to the page's URL as ?token=…, or send it to /metrics as a bearer token.
    """
    from zkv.launcher.services import derive_token

    echo(derive_token(_cluster_secret()))


def _cluster_secret() -> SecretSource:
    """Return the secret that was given, or else that of the default cluster. Raises UsageError if there is none."""
    from zkv.runtime.client.discovery import find_secret

    source = find_secret("") or find_secret(resolve_manager(None))
    if not source:
        raise UsageError("no cluster secret found: give its file with --secret")
    return source


@secret.command()
@click.argument("file", type=UserPath(readable=False))
def text(file: str) -> None:
    """Print the secret in FILE as one line, for ZKV_SECRET.

    The line grants the same access as the file. It needs no quoting in a shell or a settings file.
    """
    from zkv.runtime.transport.secret import one_line_of, read_secrets

    echo(one_line_of(read_secrets(file)))


@secret.command()
@click.argument("file", type=UserPath(readable=False))
def add(file: str) -> None:
    """Rotation, step 1: add a new secret to the cluster's FILE."""
    from zkv.runtime.transport.secret import Secret, read_secrets, write_secrets

    existing = read_secrets(file, of_member=True)
    if len(existing) > 1:
        step = "switch" if existing[0].number < existing[1].number else "retire"
        raise UsageError(f"{file} already has two secrets: continue with `zkv admin secret {step} {file}`")
    write_secrets(file, [*existing, Secret.new(existing[0].number + 1)], replace=True)
    print_result(f"{file} now has a second secret. Copy it to all machines. {_RENEW_CLIENTS}")
    _print_next_step(file, "switch")


@secret.command()
@click.argument("file", type=UserPath(readable=False))
@click.option("--back", is_flag=True, help="Switch back to the old secret, for a client that lacks the new one.")
def switch(file: str, back: bool) -> None:
    """Rotation, step 2: accept only the new secret."""
    from zkv.runtime.transport.secret import write_secrets

    write_secrets(file, sorted(_read_two_secrets(file), reverse=not back), replace=True)
    print_result(f"{file} now accepts only the {'OLD' if back else 'new'} secret. Copy it to all machines.")
    _print_next_step(file, "switch" if back else "retire")


@secret.command()
@click.argument("file", type=UserPath(readable=False))
def retire(file: str) -> None:
    """Rotation, step 3: remove the old secret."""
    from zkv.runtime.transport.secret import write_secrets

    used, other = _read_two_secrets(file)
    if used.number < other.number:
        raise UsageError(f"the old secret is still in use: run `zkv admin secret switch {file}` first")
    write_secrets(file, [used], replace=True)
    print_result(f"{file} now has only the new secret. Copy it to all machines. {_RENEW_CLIENTS}")


secret.add_command(shared)


def _read_two_secrets(file: str) -> tuple[Secret, ...]:
    from zkv.runtime.transport.secret import read_secrets

    existing = read_secrets(file, of_member=True)
    if len(existing) < 2:
        raise UsageError(f"{file} has only one secret: run `zkv admin secret add {file}` first")
    return existing


def _print_next_step(file: str, step: str) -> None:
    from zkv.runtime.transport.secret import MEMBER, Keyring

    expected = f"secret {Keyring(file, MEMBER).fingerprint():08x} on all nodes"
    echo(f'When `zkv status` shows "{expected}", run: zkv admin secret {step} {file}')
