"""Which modes a secret file may have, on an ordinary machine and below a container's /run/secrets."""

import errno

import pytest

from zkv.errors import SettingError
from zkv.runtime.transport import secret
from zkv.runtime.transport.secret import Secret, read_secrets, write_secrets


@pytest.fixture
def place(tmp_path, monkeypatch):
    """Return a function that writes a secret into a folder of a machine whose root is `tmp_path`."""
    monkeypatch.setattr(secret, "_ENGINE_SECRETS", str(tmp_path / "secrets"))
    monkeypatch.setattr(secret, "_CONTAINER_MARKS", (str(tmp_path / ".dockerenv"),))

    def write(folder, mode, *, in_container=False, read_only=False):
        if in_container:
            (tmp_path / ".dockerenv").touch()
        monkeypatch.setattr(secret, "_is_mounted_read_only", lambda _: read_only)
        path = tmp_path / folder / "zkv"
        path.parent.mkdir()
        write_secrets(str(path), [Secret.new()], replace=False)
        path.chmod(mode)
        return path

    return write


@pytest.mark.parametrize("mode", [0o644, 0o664, 0o444, 0o777])
def test_secret_from_an_engine_may_have_any_mode(place, mode):
    assert read_secrets(str(place("secrets", mode, in_container=True)))


@pytest.mark.parametrize("read_only", [False, True])  # as under systemd's ProtectSystem=strict
def test_open_secret_in_that_folder_of_an_ordinary_machine_is_refused(place, read_only):
    with pytest.raises(SettingError, match=r"other users.* 600"):
        read_secrets(str(place("secrets", 0o644, read_only=read_only)))


def test_open_secret_elsewhere_in_a_container_is_refused_also_through_a_link(place, tmp_path):
    path = place("secrets-of-others", 0o644, in_container=True, read_only=True)
    (tmp_path / "secrets").mkdir()
    (tmp_path / "secrets" / "link").symlink_to(path)
    for name in (path, tmp_path / "secrets" / "link"):
        with pytest.raises(SettingError, match="other users"):
            read_secrets(str(name))


def test_unreadable_secret_from_an_engine_gets_advice_for_the_host(place, monkeypatch):
    path = place("secrets", 0o600, in_container=True)

    def refuse(*_):
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(secret, "open", refuse, raising=False)  # root could read any file
    with pytest.raises(SettingError, match="chmod 644"):
        read_secrets(str(path))
