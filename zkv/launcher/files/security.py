"""Decides whether a cluster has a secret.

A cluster gets one by default. That default is applied again at each start, so running without a secret is never
inherited. A secret that the user has asked for is inherited, until a start turns it off with `--no-secure`.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from zkv.errors import SettingError
from zkv.launcher.files.data_check import node_directories
from zkv.launcher.files.resume import Options


def security_of(previous: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the fields of the spec that record a secret for which the user has asked, or {} if there is none."""
    if not previous or not previous.get("secure") or previous.get("has_default_secret"):
        return {}
    return {"secure": True, "secret": previous.get("secret", "")}


def choose_security(given: Options, inherited: Mapping[str, Any], *, needs_secret: bool) -> dict[str, Any]:
    """Return the fields of the spec that describe its secret. Raises SettingError.

    `inherited` is a result of `security_of`. `needs_secret` says whether the cluster gets a secret unasked.
    """
    if not isinstance(given.secure, bool | None):
        raise SettingError("secure must be True or False: to name a secret file, use secret=")
    if given.secret and given.secure is False:
        raise SettingError("a secret was given, but encryption was turned off: omit one of the two options")
    if given.secret:
        from zkv.runtime.transport.secret import checked_secret

        return {"secure": True, "secret": checked_secret(given.secret, of_member=True)}
    if given.secure is False:
        return {"secure": False}
    if given.secure or inherited:
        return {"secure": True, **inherited}
    return {"secure": needs_secret, "has_default_secret": needs_secret}


def check_has_no_users(data_dir: Path) -> None:
    """Raise SettingError if the cluster has users, whose rights would end if `--insecure` waived its secret."""
    from zkv.runtime.node.users_file import read_users

    for directory in node_directories(data_dir):
        _, table = read_users(directory)
        if table.users:
            raise SettingError(
                f"the cluster in {data_dir} has users, and --insecure (ZKV_INSECURE) would open it to everybody: add "
                "--secure to keep its secret, or --no-secure to run without it"
            )
