"""`zkv launch env`: print the variables or URLs with which clients reach the launcher's cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import click

from zkv.cli.common.launcher_context import (
    call_launcher,
    export_lines,
    launcher_secret,
    link_to_manager,
    resolve_run_dir,
    run_dir_option,
)
from zkv.cli.common.options import EXIT_UNAVAILABLE, EXIT_USAGE, Command, CommandFailure
from zkv.cli.common.output import echo
from zkv.launcher.services import with_password, with_token

EPILOG: Final = """\
If the cluster has a secret, the variables name a file with it. For a cluster on this machine, that is the member
secret, which allows everything. For one on other machines, it is a client secret that opens every namespace. Give an
application only the secret of its user.

The URL from --gateway has the shared client secret as its password, or the secret of --user. The URL from --web has
the page's token. Keep both out of logs.

Examples:

  (eval "$(zkv launch env)"; srun python train.py)
  (eval "$(zkv launch env --user shop)"; python shop.py)
  REDIS_URL=$(zkv env --gateway) python app.py
"""
# These are comments, so that a script may evaluate standard error together with the variables.
_MEMBER_NOTE: Final = (
    "# This is the member secret, which allows everything, including the administration of the cluster."
)
_CLIENT_NOTE: Final = "# This is a shared client secret, which may read and write every namespace."
_ADVICE: Final = "# For an application, add a user with `zkv admin user add`, and run `zkv launch env --user NAME`."


@click.command(cls=Command, epilog=EPILOG)
@click.option("--user", metavar="NAME", help="Use the secret of this user, which is written to the run directory.")
@click.option("--gateway", is_flag=True, help="Print only the URL of the gateway, with its password.")
@click.option("--web", is_flag=True, help="Print only the URL of the web page, with its token.")
@run_dir_option
def env(user: str | None, gateway: bool, web: bool, run_dir: Path | None) -> None:
    """Print the clients' variables, or the URL of the gateway or page."""
    if web and (gateway or user is not None):
        raise CommandFailure("--web cannot be combined with --gateway or --user", EXIT_USAGE)
    found = call_launcher(run_dir, do="status")["status"]
    manager = found["manager"]["endpoint"]
    if not manager:
        raise CommandFailure("the cluster is still waiting for its machines", EXIT_UNAVAILABLE)
    if web:
        echo(with_token(_address_of("web", found), launcher_secret(run_dir)))
        return
    if gateway:
        echo(with_password(_address_of("gateway", found), _gateway_secret(manager, user, run_dir)))
        return
    if user is not None:
        echo("\n".join(export_lines(manager, _write_user_secret(manager, user, run_dir))))
        return
    secret = found.get("client_secret") or launcher_secret(run_dir)
    echo("\n".join(export_lines(manager, secret)))
    if secret:
        echo(f"{_CLIENT_NOTE if found.get('client_secret') else _MEMBER_NOTE}\n{_ADVICE}", err=True)


def _address_of(service: str, status: dict[str, Any]) -> str:
    if service not in status:
        raise CommandFailure(
            f"the cluster was started without --{service}: restart it with that option, or see `zkv {service} --help`",
            EXIT_UNAVAILABLE,
        )
    return str(status[service]["address"])


def _gateway_secret(manager: str, user: str | None, run_dir: Path | None) -> str:
    """Return the file from which the gateway's password is derived, or "" if the cluster has no secret."""
    from zkv.runtime.client.admin_link import AdminLink
    from zkv.runtime.client.admin_users import UserAdmin

    if user is not None:
        return _write_user_secret(manager, user, run_dir)
    secret = launcher_secret(run_dir)
    if secret:
        with AdminLink(manager, timeout_s=30.0, secret=secret) as link:
            if not UserAdmin(link).table().shared_secrets:
                raise CommandFailure("the shared client secrets are off: name a user with --user", EXIT_USAGE)
    return secret


def _write_user_secret(manager: str, name: str, run_dir: Path | None) -> str:
    """Write the current secret of a user to the run directory, and return the file's path."""
    from zkv.runtime.client.admin_users import UserAdmin
    from zkv.runtime.transport.secret import write_secrets

    with link_to_manager(run_dir, manager) as link:
        users = UserAdmin(link)
        secrets = users.secrets_of(users.find(name))
    file = resolve_run_dir(run_dir).user_secret(name)
    write_secrets(str(file), secrets, replace=file.exists())
    return str(file)
