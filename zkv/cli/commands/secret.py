"""`zkv-admin secret`: makes the files that close a cluster, and exchanges them while it runs."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

import click

from zkv.cli.common.options import SECRET_OPTION, CommandGroup, UserPath, resolve_manager
from zkv.cli.common.output import echo
from zkv.cli.common.partial_work import print_result
from zkv.errors import UsageError

if TYPE_CHECKING:
    from zkv.runtime.transport.secret import Secret

EPILOG: Final = """\
Examples:

  zkv-admin secret new cluster.secret                             for nodes, manager and operators
  zkv-admin secret client app.secret --secret cluster.secret      for programs: it opens nothing but data
  zkv-admin secret client view.secret --secret cluster.secret --read-only

Processes and commands take a file as --secret FILE, or from ZKV_SECRET_FILE.

To exchange a secret without a stop: add, switch, retire. After each step copy the file to all machines;
running processes read it within a second.
"""


@click.group(cls=CommandGroup, epilog=EPILOG)
def secret() -> None:
    """Make and exchange the files that close a cluster."""


@secret.command()
@click.argument("file", type=UserPath(readable=False))
def new(file: str) -> None:
    """Make the secret of a cluster: whoever has FILE can do everything."""
    from zkv.runtime.transport.secret import Secret, write_secrets

    write_secrets(file, [Secret.new()], replace=False)
    print_result(f"{file} is the secret of a cluster: start its manager and its nodes with --secret {file}")


@secret.command()
@click.argument("file", type=UserPath(readable=False))
@click.option("--read-only", is_flag=True, help="It cannot write.")
@click.option("--secret", **SECRET_OPTION)
def client(file: str, read_only: bool) -> None:
    """Write into FILE what clients need of the cluster's secret. An earlier FILE of the same kind is replaced."""
    from zkv.runtime.client.discovery import find_secret
    from zkv.runtime.transport.secret import CLIENT, MEMBER, READER, read_secrets, write_secrets

    source = find_secret("") or find_secret(resolve_manager(None))
    if not source:
        raise UsageError(f"say of which cluster: zkv-admin secret client {file} --secret CLUSTER_SECRET")
    role = READER if read_only else CLIENT
    if os.path.exists(file) and (existing := read_secrets(file)[0].role) != role:
        advice = {MEMBER: "", CLIENT: ", or leave out --read-only", READER: ", or say --read-only"}[existing]
        raise UsageError(f"{file} holds the secret of a {existing}: name another file{advice}")
    write_secrets(file, [one.for_role(role) for one in read_secrets(source, of_member=True)], replace=True)
    print_result(f"{file} lets clients {'read' if read_only else 'read and write'}: ZKV_SECRET_FILE={file}")


@secret.command()
@click.argument("file", type=UserPath(readable=False))
def add(file: str) -> None:
    """Exchange, step 1: put a second secret into the cluster's FILE."""
    from zkv.runtime.transport.secret import Secret, read_secrets, write_secrets

    existing = read_secrets(file, of_member=True)
    if len(existing) > 1:
        step = "switch" if existing[0].number < existing[1].number else "retire"
        raise UsageError(f"{file} has two secrets already: go on with `zkv-admin secret {step} {file}`")
    write_secrets(file, [*existing, Secret.new(existing[0].number + 1)], replace=True)
    print_result(f"{file} has a second secret. Copy it to all machines, and create new files for the clients.")
    _print_next_step(file, "switch")


@secret.command()
@click.argument("file", type=UserPath(readable=False))
@click.option("--back", is_flag=True, help="Listen with the old one again, for a client that was forgotten.")
def switch(file: str, back: bool) -> None:
    """Exchange, step 2: listen with the new secret."""
    from zkv.runtime.transport.secret import write_secrets

    write_secrets(file, sorted(_read_two_secrets(file), reverse=not back), replace=True)
    print_result(f"{file} lets in only those who have the {'OLD' if back else 'new'} secret. Copy it to all machines.")
    _print_next_step(file, "switch" if back else "retire")


@secret.command()
@click.argument("file", type=UserPath(readable=False))
def retire(file: str) -> None:
    """Exchange, step 3: forget the old secret."""
    from zkv.runtime.transport.secret import write_secrets

    used, other = _read_two_secrets(file)
    if used.number < other.number:
        raise UsageError(f"the old secret is still in use: first `zkv-admin secret switch {file}`")
    write_secrets(file, [used], replace=True)
    print_result(f"{file} has one secret again. Copy it to all machines, and create new files for the clients.")


def _read_two_secrets(file: str) -> tuple[Secret, ...]:
    from zkv.runtime.transport.secret import read_secrets

    existing = read_secrets(file, of_member=True)
    if len(existing) < 2:
        raise UsageError(f"{file} has only one secret: begin with `zkv-admin secret add {file}`")
    return existing


def _print_next_step(file: str, step: str) -> None:
    from zkv.runtime.transport.secret import MEMBER, Keyring

    expected = f"all have the secrets {Keyring(file, MEMBER).fingerprint():08x}"
    echo(f'When `zkv-admin status` says "{expected}": zkv-admin secret {step} {file}')
