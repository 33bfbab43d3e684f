"""The secret of a cluster: its file, and the CURVE keys that are derived from it.

A member's secret is 32 random bytes. HMAC-SHA256, with a different label for each, derives the key pair with which all
members listen, and one connecting key pair for each role. A client's file holds only the public listener key and the
key pair of its own role, so a client can neither connect as a member nor impersonate a listening member.

A user's key pair is derived in the same way, from its name and id. Its file is a client's file with the further line
`# zkv user NAME`, which earlier releases skip.

During a rotation the file has two secrets, one per line. Members listen with the first. A connecting process finds out
which of its two secrets a peer accepts (`zkv.runtime.transport.diagnose`). Running processes reload the file.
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
from zkv.core.users import User, is_name
from zkv.errors import SettingError
from zkv.runtime.files.atomic import write_atomically

MEMBER: Final = "member"
CLIENT: Final = "client"
READER: Final = "reader"
KEY_BYTES: Final = 32
_SIZES: Final = {MEMBER: KEY_BYTES, CLIENT: 2 * KEY_BYTES, READER: 2 * KEY_BYTES}
_MARK: Final = "zkv1"
_USER_LINE: Final = "# zkv user"
_FILE_BYTES: Final = 4096


class KeyPair(NamedTuple):
    """A CURVE key pair."""

    public: bytes
    private: bytes


class CurveKeys(NamedTuple):
    """The CURVE keys that one socket needs."""

    own: KeyPair
    listener: bytes | None = None
    """The public key of the listener to connect to, or None for a listening socket."""

    def __repr__(self) -> str:
        return "<keys>"


class Secret(NamedTuple):
    """One line of a secret file."""

    role: str
    number: int
    """Incremented by each rotation."""
    content: bytes
    user: str = ""
    """The name of the user, if this is the client secret of one. It serves only for messages."""

    @classmethod
    def new(cls, number: int = 1) -> Secret:
        """Generate a random member secret."""
        return cls(MEMBER, number, os.urandom(KEY_BYTES))

    @property
    def description(self) -> str:
        """Whose secret this is, for use in a sentence."""
        return f"the secret of the user {self.user}" if self.user else f"a {self.role} secret"

    def listener_keys(self) -> CurveKeys:
        """Return the CURVE keys with which members listen."""
        return CurveKeys(self._derived("listener"))

    def connector_keys(self, role: str) -> CurveKeys:
        """Return the CURVE keys for connecting in `role`. A secret that is not a member's always uses its own role."""
        if self.role == MEMBER:
            return CurveKeys(self._derived(role), self.listener_keys().own.public)
        return CurveKeys(_pair(self.content[:KEY_BYTES]), self.content[KEY_BYTES:])

    def for_role(self, role: str) -> Secret:
        """Derive the secret of a less privileged role from a member secret."""
        return Secret(role, self.number, self._derived(role).private + self.listener_keys().own.public)

    def for_user(self, user: User) -> Secret:
        """Derive the secret of a user from a member secret."""
        return self.for_role(_label_of(user))._replace(role=CLIENT, user=user.name)

    def key_of(self, user: User) -> bytes:
        """Return the public key with which a user connects to the members that listen with this secret."""
        return self._derived(_label_of(user)).public

    def _derived(self, label: str) -> KeyPair:
        assert self.role == MEMBER
        return _pair(hmac.digest(self.content, f"{_MARK} {label}".encode(), "sha256"))

    def __repr__(self) -> str:
        return f"<the secret of a {self.role}>"  # never show the content: tracebacks are logged


def _label_of(user: User) -> str:
    return f"user {user.name} {user.id:016x}"


@lru_cache(maxsize=64)
def _pair(private: bytes) -> KeyPair:
    return KeyPair(z85.decode(zmq.curve_public(z85.encode(private))), private)


def read_secrets(path: str, *, of_member: bool = False) -> tuple[Secret, ...]:
    """Return the one or two secrets in a file. With `of_member`, they must be member secrets. Raises SettingError."""
    if re.search("[0-9a-f]{64}", os.path.basename(path)) and not os.path.exists(path):
        raise SettingError("expected the path of a secret file, not the secret itself")
    if not zmq.has("curve"):
        raise SettingError("this pyzmq build lacks CURVE: pip install --force-reinstall --only-binary pyzmq pyzmq")
    try:
        mode = os.stat(path).st_mode
        if not stat.S_ISREG(mode):
            raise SettingError(f"the secret {path} is not a regular file")
        with open(path, "rb") as file:
            lines = [line.split() for line in decode_text(file.read(_FILE_BYTES)).splitlines() if line.strip()]
        _check_format(path, lines)
        user = next((words[-1] for words in lines if words[:-1] == _USER_LINE.split() and is_name(words[-1])), "")
        found = tuple(
            Secret(role, int(number), bytes.fromhex(text), user) for mark, role, number, text in lines if mark == _MARK
        )
    except OSError as error:
        raise SettingError(f"cannot read the secret {path}: {error.strerror}") from None
    except SettingError:
        raise
    except ValueError:
        found = ()
    if len(found) not in (1, 2) or any(
        (secret.role, len(secret.content)) != (found[0].role, _SIZES.get(secret.role)) for secret in found
    ):
        raise SettingError(f"{path} is not a valid zkv secret file: see `zkv admin secret --help`")
    if mode & (stat.S_IRWXO | stat.S_IWGRP):
        raise SettingError(f"other users can read or change the secret {path}: run chmod 600 {path}")
    if of_member and found[0].role != MEMBER:
        raise SettingError(f"{path} holds {found[0].description}: use the cluster's member secret instead")
    return found


def _check_format(path: str, lines: list[list[str]]) -> None:
    """Raise SettingError if a line has another format. Skipping it would lose that secret at the next rewrite."""
    for words in lines:
        if words and words[0] != _MARK and re.fullmatch("zkv[0-9]{1,6}", words[0]):
            raise SettingError(
                f"the secret {path} has format {words[0]}, but this version of zkv reads format {_MARK}: upgrade zkv"
            )


def checked_secret(given: object, *, of_member: bool = False) -> str:
    """Validate a user's secret file and return its absolute path, or "" if `given` is "". Raises SettingError."""
    if not isinstance(given, str | os.PathLike):
        raise SettingError(f"expected the path of a secret file, got {type(given).__name__}")
    if given == "":
        return ""
    path: str = os.path.abspath(os.path.expanduser(given))
    read_secrets(path, of_member=of_member)
    return path


def write_secrets(path: str, secrets: Sequence[Secret], *, replace: bool) -> None:
    """Atomically write a secret file that only its owner can read. Raises SettingError."""
    lines = "".join(f"{_MARK} {secret.role} {secret.number} {secret.content.hex()}\n" for secret in secrets)
    if secrets[0].user:
        lines = f"{_USER_LINE} {secrets[0].user}\n{lines}"
    try:
        write_atomically(Path(os.path.realpath(path)), lines, replace=replace, keep_access=replace)
    except FileExistsError:
        raise SettingError(f"{path} already exists, and a cluster may depend on it: choose another file") from None
    except OSError as error:
        raise SettingError(f"cannot write {path}: {error.strerror}") from None


class Keyring:
    """The secrets of a running process, which connects in `role` if they allow that role. Thread-safe.

    `listens` says that the process accepts connections, which requires member secrets. Raises SettingError.
    """

    def __init__(self, path: str, role: str, *, listens: bool = False) -> None:
        self.path = path
        self._role = role
        self._listens = listens
        self.secrets = read_secrets(self.path, of_member=listens)
        self.last_accepted: CurveKeys | None = None
        """The CURVE keys of the last successful probe handshake."""

    def refresh(self) -> str | None:
        """Reload the file. If that fails, keep the current secrets and return the reason."""
        try:
            self.secrets = read_secrets(self.path, of_member=self._listens)
        except SettingError as error:
            return str(error)
        return None

    def candidates(self) -> list[CurveKeys]:
        """Return the CURVE keys to try when connecting, the last accepted ones first.

        A member's secret connects as a member if the lesser role is refused, because the shared secrets are off.
        """
        roles = dict.fromkeys((self._role, MEMBER) if self.secrets[0].role == MEMBER else (self._role,))
        found = [secret.connector_keys(role) for role in roles for secret in self.secrets]
        return sorted(found, key=lambda keys: keys != self.last_accepted)

    def fingerprint(self) -> int:
        """Return a positive number that identifies these secrets and their order without revealing them."""
        return 1 + int.from_bytes(
            hmac.digest(b"".join(secret.content for secret in self.secrets), b"print", "sha256")[:4]
        )
