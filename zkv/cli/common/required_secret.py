"""The rule that a server which keeps data has a secret."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from zkv.core.settings import SECRET_ENV, ManagerConfig, NodeConfig, is_loopback, managers_in
from zkv.errors import SettingError
from zkv.runtime.files.atomic import write_atomically
from zkv.runtime.files.directories import make_directory
from zkv.runtime.files.local_managers import private_directory
from zkv.runtime.files.places import DEFAULT_SECRET_MARKER, VOLUME_ENTRIES

C = TypeVar("C", NodeConfig, ManagerConfig)


def with_secret(config: C, directory: str | None) -> C:
    """Return the settings of a server that keeps data in `directory`, or in etcd if that is None.

    A new cluster on loopback gets the account's secret. A server with other data does not, because its running peers
    would refuse it. Raises SettingError if the server then has neither a secret nor the permission to go without.
    """
    managers = [config.bind] if isinstance(config, ManagerConfig) else managers_in(config.manager)
    is_local = all(map(is_loopback, managers))
    if directory and is_local and not config.insecure and (home := private_directory()):
        default = str(home / "secret")
        # A node has already found this secret if its manager is running.
        if config.secret == default or (not config.secret and _may_use_default(Path(directory))):
            _prepare(default, Path(directory))
            return replace(config, secret=default)
    if config.secret or config.insecure:
        return config
    raise SettingError(
        "refusing to keep data without a secret, because every account on this machine could read and change it: "
        f"give all managers and nodes the cluster's secret with --secret FILE ({SECRET_ENV}). If it has none, create "
        "one with `zkv admin secret new FILE`, or pass --insecure (ZKV_INSECURE=1) to run without"
    )


def _may_use_default(directory: Path) -> bool:
    names = {path.name for path in directory.glob("*")}
    return DEFAULT_SECRET_MARKER in names or names <= VOLUME_ENTRIES


def _prepare(secret: str, directory: Path) -> None:
    """Create the account's secret if there is none, and record that `directory` is used with it.

    Raises SettingError if the directory was used with a secret that is gone.
    """
    from zkv.runtime.transport.secret import Secret, write_secrets  # imported late, because it loads ZeroMQ

    if os.path.exists(directory / DEFAULT_SECRET_MARKER) and not os.path.lexists(secret):
        raise SettingError(
            f"the data in {directory} was used with the secret {secret}, which is missing: put that file back, or name "
            f"it with --secret. If it is lost, run `zkv admin secret new {shlex.quote(secret)}`, restart all managers "
            "and nodes, and give every application a new secret"
        )
    with suppress(SettingError):  # it exists, or the server will report that it cannot read it
        write_secrets(secret, [Secret.new()], replace=False)
    with suppress(OSError):  # the marker exists, or the server will report what is wrong with the directory
        make_directory(directory)
        write_atomically(directory / DEFAULT_SECRET_MARKER, "", replace=False)
