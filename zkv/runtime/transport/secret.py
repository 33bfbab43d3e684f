"""The secret of a cluster: its file, and the CURVE keys that are derived from it.

A member's secret is 32 random bytes. HMAC-SHA256, with a different label for each, derives the key pair with which all
members listen, and one connecting key pair for each role. A client's file holds only the public listener key and the
key pair of its own role, so a client can neither connect as a member nor impersonate a listening member.

A user's key pair is derived in the same way, from its name and id. Its file is a client's file with the further line
`# zkv user NAME`.

The same content can be given as a `SecretText`. Its form in one line is `zkv1.ROLE.NUMBER.HEX[.NUMBER.HEX][.USER]`.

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
from typing import Any, Final, NamedTuple

import zmq
from zmq.utils import z85

from zkv.core.settings import SECRET_TEXT_ENV
from zkv.core.text import decode_text
from zkv.core.users import User, is_name
from zkv.errors import SettingError, holds_secret
from zkv.runtime.files.atomic import write_atomically

MEMBER: Final = "member"
CLIENT: Final = "client"
READER: Final = "reader"
KEY_BYTES: Final = 32
_SIZES: Final = {MEMBER: KEY_BYTES, CLIENT: 2 * KEY_BYTES, READER: 2 * KEY_BYTES}
_MARK: Final = "zkv1"
_USER_LINE: Final = "# zkv user"
_ENGINE_SECRETS: Final = "/run/secrets"
_CONTAINER_MARKS: Final = ("/.dockerenv", "/run/.containerenv")
"""The files that Docker and podman create in each container."""
_FILE_BYTES: Final = 4096
_ONE_LINE: Final = r"(zkv[0-9]+)\.([a-z]+)((?:\.[0-9]+\.[0-9a-f]{64,})+)(?:\.(.+))?"
NOT_A_PATH: Final = (
    f"expected the path of a secret file, not the secret itself: put that into the variable {SECRET_TEXT_ENV}, or pass "
    "zkv.SecretText(…) to a client"
)


class KeyPair(NamedTuple):
    """A CURVE key pair."""

    public: bytes
    private: bytes

    def __repr__(self) -> str:
        return "<keys>"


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


class SecretText:
    """The content of a secret, which a client accepts as `secret` in place of a path.

    `text` is the line that `zkv admin secret text` prints, or the content of a secret file. Quotes and white space may
    surround it, and its line ends may be escaped or replaced by spaces. It is never taken for a path. Raises
    SettingError if it is not a secret. The text appears in no message or `repr`, but it is pickled with a client.
    """

    def __init__(self, text: str | bytes) -> None:
        found = _parse(_lines_of_text(text))
        del text  # error reporters show the variables of each frame
        if isinstance(found, str):
            raise SettingError(f"{self} {found}")
        self._secrets = found

    @property
    def user(self) -> str | None:
        """The name of the user, as the text states it. Only the cluster can tell whether the secret is valid."""
        return self._secrets[0].user or None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SecretText) and self._secrets == other._secrets

    def __hash__(self) -> int:
        return hash(self._secrets)

    def __repr__(self) -> str:
        return "SecretText(…)"


class EnvironmentSecret(SecretText):
    """The secret in ZKV_SECRET. Like a file, it is pickled by name, so the other process needs the variable too."""

    def __init__(self) -> None:
        super().__init__(os.environ.get(SECRET_TEXT_ENV, ""))

    def __reduce__(self) -> tuple[Any, ...]:
        return EnvironmentSecret, ()

    def __repr__(self) -> str:
        return SECRET_TEXT_ENV


SecretSource = str | SecretText
"""The path of a secret file, or its content. "" stands for no secret. Both can be shown in messages."""


def read_secrets(source: SecretSource, *, of_member: bool = False) -> tuple[Secret, ...]:
    """Return the one or two secrets of a source. With `of_member`, they must be member secrets. Raises SettingError."""
    if not zmq.has("curve"):
        raise SettingError("this pyzmq build lacks CURVE: pip install --force-reinstall --only-binary pyzmq pyzmq")
    found = source._secrets if isinstance(source, SecretText) else _read_file(source)  # noqa: SLF001
    if of_member and found[0].role != MEMBER:
        raise SettingError(f"{source} holds {found[0].description}: use the cluster's member secret instead")
    return found


def _read_file(path: str) -> tuple[Secret, ...]:
    if holds_secret(path):
        raise SettingError(NOT_A_PATH)
    looks_like_key = re.search("[0-9a-f]{64}", os.path.basename(path)) is not None
    if looks_like_key and not os.path.exists(path):
        raise SettingError(NOT_A_PATH)
    try:
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode):
            raise SettingError(f"the secret {path} is not a regular file")
        with open(path, "rb") as file:
            found = _parse(_lines_of_file(file.read(_FILE_BYTES)))
    except PermissionError as error:
        raise SettingError(f"cannot read the secret {path}: {error.strerror}; {_advice_for_reading(path)}") from None
    except OSError as error:
        raise SettingError(f"cannot read the secret {path}: {error.strerror}") from None
    except SettingError:
        raise
    except ValueError:
        found = _parse([])
    if isinstance(found, str):
        raise SettingError(f"{path} {found}")
    _check_access(path, status)
    return found


def _check_access(path: str, status: os.stat_result) -> None:
    """Raise SettingError if other users can read or change the secret file that has this status.

    The mode decides that, except for a file that a container engine provides. Its owner and mode are those of the host,
    so the container's user often needs the permission of "others" to read it. What protects such a file is the
    container, and a directory on the host that this process cannot see.
    """
    if not _is_open_to_others(path, status) or _is_provided_by_engine(path):
        return
    advice = f"run chmod 600 {path}"
    if _is_mounted_read_only(path):
        advice = f"give it mode 600 or 440 at its source, or with Docker or podman mount it below {_ENGINE_SECRETS}"
    raise SettingError(f"other users can read or change the secret {path}: {advice}")


def _advice_for_reading(path: str) -> str:
    """Return what to do about a secret file that this user may not read."""
    if _is_provided_by_engine(path):
        return (
            f"it is mounted with its owner and mode from the host, which exclude the user {os.geteuid()}. On the host, "
            "put the file into a directory with mode 700 and run chmod 644 on the file, or run the container as the "
            "file's owner"
        )
    return (
        f"if it is meant for the user {os.geteuid()}, give that user access to its directory, and make that user "
        "its owner. Give an application a secret of its own, from `zkv admin user add`"
    )


def _is_provided_by_engine(path: str) -> bool:
    """Return whether a file is a container's secret. Some ordinary machines have /run/secrets too."""
    is_in_container = any(map(os.path.exists, _CONTAINER_MARKS))
    return is_in_container and os.path.realpath(path).startswith(f"{_ENGINE_SECRETS}/")


def _is_mounted_read_only(path: str) -> bool:
    try:
        return bool(os.statvfs(path).f_flag & os.ST_RDONLY)
    except OSError:
        return False


def _is_open_to_others(path: str, status: os.stat_result) -> bool:
    """Return whether the mode of a secret file lets other users read it, or lets its group change it.

    A group may write to the file if this process belongs to it, and if it may write to the directory, and so could
    replace the file anyway. Kubernetes's `fsGroup` sets these modes whenever it mounts a volume.
    """
    if status.st_mode & stat.S_IRWXO:
        return True
    if not status.st_mode & stat.S_IWGRP:
        return False
    if status.st_gid not in (os.getegid(), *os.getgroups()):
        return True
    try:
        directory = os.stat(os.path.dirname(os.path.realpath(path)))
    except OSError:
        return True
    if directory.st_mode & stat.S_ISVTX and not directory.st_mode & stat.S_ISGID:  # such as /tmp
        return True
    return directory.st_gid != status.st_gid or not directory.st_mode & stat.S_IWGRP


def _lines_of_file(data: bytes) -> list[list[str]]:
    lines = [line.split() for line in decode_text(data).splitlines() if line.strip()]
    is_one_word = len(lines) == 1 and len(lines[0]) == 1
    return _lines_of_text(lines[0][0]) if is_one_word else lines


def _lines_of_text(text: object) -> list[list[str]]:
    """Return the words of each line of the file that `text` stands for, whatever has become of its line ends."""
    if isinstance(text, bytes):
        text = text.decode(errors="replace")
    if not isinstance(text, str) or len(text) > _FILE_BYTES:
        return []
    words = re.sub(r"\\+[rn\"']|[\"'\ufeff]", " ", text).split()
    found = re.fullmatch(_ONE_LINE, words[0]) if len(words) == 1 else None
    if found:
        mark, role, keys, user = found.groups()
        words = [word for key in re.findall(r"\.([0-9]+)\.([0-9a-f]+)", keys) for word in (mark, role, *key)]
        if user:
            words += [*_USER_LINE.split(), user]
    return [words[start : start + 4] for start in range(0, len(words), 4)]


def _parse(lines: list[list[str]]) -> tuple[Secret, ...] | str:
    """Return the secrets in the lines of a file, or else what is wrong with them, without quoting them."""
    for mark, *_ in lines:
        if mark != _MARK and re.fullmatch("zkv[0-9]{1,6}", mark):  # skipping it would lose it at the next rewrite
            return f"has format {mark}, but this version of zkv reads format {_MARK}: upgrade zkv"
    names = {" ".join(words[3:]) for words in lines if words[:3] == _USER_LINE.split()}
    if len(names) > 1 or not all(map(is_name, names)):
        return f"does not name one valid user after `{_USER_LINE}`: write the file again with `zkv admin user export`"
    user = min(names, default="")
    try:
        found = tuple(
            Secret(role, int(number), bytes.fromhex(text), user) for mark, role, number, text in lines if mark == _MARK
        )
    except ValueError:
        found = ()
    if len(found) not in (1, 2) or any(
        (secret.role, len(secret.content)) != (found[0].role, _SIZES.get(secret.role)) for secret in found
    ):
        return "does not hold a valid zkv secret: see `zkv admin secret --help`"
    return found


def one_line_of(secrets: Sequence[Secret]) -> str:
    """Return the content of a secret file as one word, which needs no quoting in a URL or a shell."""
    keys = [f"{secret.number}.{secret.content.hex()}" for secret in secrets]
    return ".".join(filter(None, [_MARK, secrets[0].role, *keys, secrets[0].user]))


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

    def __init__(self, source: SecretSource, role: str, *, listens: bool = False) -> None:
        self.source = source
        self._role = role
        self._listens = listens
        self.secrets = read_secrets(self.source, of_member=listens)
        self.last_accepted: CurveKeys | None = None
        """The CURVE keys of the last successful probe handshake."""

    def refresh(self) -> str | None:
        """Reload the file. If that fails, keep the current secrets and return the reason."""
        try:
            self.secrets = read_secrets(self.source, of_member=self._listens)
        except SettingError as error:
            return str(error)
        return None

    def candidates(self) -> list[CurveKeys]:
        """Return the CURVE keys to try when connecting, the last accepted ones first.

        A member's secret connects as a member if the lesser role is refused, because the shared secrets are off.
        """
        roles = [self._role]
        if self.secrets[0].role == MEMBER and self._role != MEMBER:
            roles.append(MEMBER)
        found = [secret.connector_keys(role) for role in roles for secret in self.secrets]
        return sorted(found, key=lambda keys: keys != self.last_accepted)

    def fingerprint(self) -> int:
        """Return a positive number that identifies these secrets and their order without revealing them."""
        return 1 + int.from_bytes(
            hmac.digest(b"".join(secret.content for secret in self.secrets), b"print", "sha256")[:4]
        )
