"""The secret of a cluster: its file, and the CURVE keys that follow from it.

A member's secret is 32 random bytes. From them follow, by HMAC-SHA256 with a label each, the key pair with which all
members listen, and one for each role with which to connect. A client's file has only the public half of the first and
the pair of its role: so it can neither pose as a member nor listen in the name of one.

While secrets are exchanged a file has two lines. Members listen with the first; whoever connects finds out which of his
two that is (`zkv.runtime.transport.diagnose`). Running processes read their file again.
"""

from __future__ import annotations

import hmac
import os
import re
import stat
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

import zmq
from zmq.utils import z85

from zkv.core.text import decode_text
from zkv.errors import SettingError
from zkv.runtime.files.atomic import write_atomically

MEMBER: Final = "member"
CLIENT: Final = "client"
READER: Final = "reader"
KEY_BYTES: Final = 32
_SIZES: Final = {MEMBER: KEY_BYTES, CLIENT: 2 * KEY_BYTES, READER: 2 * KEY_BYTES}
_MARK: Final = "zkv1"
_FILE_BYTES: Final = 4096


class KeyPair(NamedTuple):
    """Two halves of a CURVE key."""

    public: bytes
    private: bytes


class CurveKeys(NamedTuple):
    """What a socket needs."""

    own: KeyPair
    listener: bytes | None = None
    """The public key of the one to whom it connects; None: it listens itself."""

    def __repr__(self) -> str:
        return "<keys>"


class Secret(NamedTuple):
    """One line of a file."""

    role: str
    number: int
    """Raised by each exchange."""
    content: bytes

    @classmethod
    def new(cls, number: int = 1) -> Secret:
        """A member's secret that nobody else has."""
        return cls(MEMBER, number, os.urandom(KEY_BYTES))

    def listener_keys(self) -> CurveKeys:
        """The keys with which members listen."""
        return CurveKeys(self._derived("listener"))

    def connector_keys(self, role: str) -> CurveKeys:
        """The keys to connect in this role, if this is a member's secret; else in its own."""
        if self.role == MEMBER:
            return CurveKeys(self._derived(role), self.listener_keys().own.public)
        return CurveKeys(_pair(self.content[:KEY_BYTES]), self.content[KEY_BYTES:])

    def for_role(self, role: str) -> Secret:
        """The secret for a lesser role."""
        return Secret(role, self.number, self._derived(role).private + self.listener_keys().own.public)

    def _derived(self, label: str) -> KeyPair:
        assert self.role == MEMBER
        return _pair(hmac.digest(self.content, f"{_MARK} {label}".encode(), "sha256"))

    def __repr__(self) -> str:
        return f"<the secret of a {self.role}>"  # tracebacks end up in logs


@lru_cache(maxsize=64)
def _pair(private: bytes) -> KeyPair:
    return KeyPair(z85.decode(zmq.curve_public(z85.encode(private))), private)


def read_secrets(path: str, *, of_member: bool = False) -> tuple[Secret, ...]:
    """The one or two secrets in a file. Raises SettingError."""
    if re.search("[0-9a-f]{64}", os.path.basename(path)) and not os.path.exists(path):
        raise SettingError("a secret is given by the name of its file, not by its content")
    if not zmq.has("curve"):
        raise SettingError("this pyzmq cannot encrypt: pip install --force-reinstall --only-binary pyzmq pyzmq")
    try:
        mode = os.stat(path).st_mode
        if not stat.S_ISREG(mode):
            raise SettingError(f"the secret {path} is no regular file")
        with open(path, "rb") as file:
            lines = [line.split() for line in decode_text(file.read(_FILE_BYTES)).splitlines() if line.strip()]
        _check_format(path, lines)
        found = tuple(
            Secret(role, int(number), bytes.fromhex(text)) for mark, role, number, text in lines if mark == _MARK
        )
    except OSError as error:
        raise SettingError(f"the secret {path} cannot be read: {error.strerror}") from None
    except SettingError:
        raise
    except ValueError:
        found = ()
    if len(found) not in (1, 2) or any(
        (one.role, len(one.content)) != (found[0].role, _SIZES.get(one.role)) for one in found
    ):
        raise SettingError(f"{path} holds no secret of zkv, or a damaged one: `zkv-admin secret --help` says more")
    if mode & (stat.S_IRWXO | stat.S_IWGRP):
        raise SettingError(f"others can read or change the secret {path}: chmod 600 {path}")
    if of_member and found[0].role != MEMBER:
        raise SettingError(f"{path} holds a client's secret, and this needs that of the cluster's members")
    return found


def _check_format(path: str, lines: list[list[str]]) -> None:
    """Raise SettingError if a line has another format. Skipping it would lose that secret at the next rewrite."""
    for words in lines:
        if words and words[0] != _MARK and re.fullmatch("zkv[0-9]{1,6}", words[0]):
            raise SettingError(
                f"the secret {path} has format {words[0]}, and this version of zkv reads format {_MARK}: upgrade zkv"
            )


def checked_secret(given: object, *, of_member: bool = False) -> str:
    """The absolute path of the file that a user has named; "" stays. Raises SettingError if it holds no secret."""
    if not isinstance(given, str | os.PathLike):
        raise SettingError(f"a secret is given by the name of its file, not as {type(given).__name__}")
    if given == "":
        return ""
    path: str = os.path.abspath(os.path.expanduser(given))
    read_secrets(path, of_member=of_member)
    return path


def write_secrets(path: str, secrets: Sequence[Secret], *, replace: bool) -> None:
    """Write a file that only its owner can read; readers see all of it or nothing. Raises SettingError."""
    lines = "".join(f"{_MARK} {one.role} {one.number} {one.content.hex()}\n" for one in secrets)
    try:
        write_atomically(Path(os.path.realpath(path)), lines, replace=replace, keep_access=replace)
    except FileExistsError:
        raise SettingError(f"{path} exists already, and a cluster may depend on it: name another file") from None
    except OSError as error:
        raise SettingError(f"{path} cannot be written: {error.strerror}") from None


class Keyring:
    """The secrets of a running process, which connects in `role` as far as they allow it. Any thread may use it.

    Raises SettingError.
    """

    def __init__(self, path: str, role: str, *, listens: bool = False) -> None:
        self.path = path
        self._role = role
        self._listens = listens
        self.secrets = read_secrets(self.path, of_member=listens)
        self.last_accepted: CurveKeys | None = None
        """The keys that have opened a connection last."""

    def refresh(self) -> str | None:
        """Read the file again. If that fails the secrets stay as they are; returns why."""
        try:
            self.secrets = read_secrets(self.path, of_member=self._listens)
        except SettingError as error:
            return str(error)
        return None

    def candidates(self) -> list[CurveKeys]:
        """The keys with which to connect, the most promising first."""
        return sorted(
            (one.connector_keys(self._role) for one in self.secrets), key=lambda keys: keys != self.last_accepted
        )

    def fingerprint(self) -> int:
        """A number above 0 that is the same for the same secrets in the same order, and tells nothing of them."""
        return 1 + int.from_bytes(hmac.digest(b"".join(one.content for one in self.secrets), b"print", "sha256")[:4])
