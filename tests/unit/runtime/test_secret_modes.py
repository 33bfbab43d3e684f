"""Which modes a secret file may have."""

import os

import pytest

from zkv.errors import SettingError
from zkv.runtime.transport.secret import Secret, read_secrets, write_secrets


@pytest.mark.parametrize(
    ("directory", "file", "is_accepted"),
    [
        (0o700, 0o640, True),
        (0o2770, 0o660, True),
        (0o3777, 0o660, True),
        (0o755, 0o660, False),
        (0o1777, 0o660, False),
        (0o2770, 0o664, False),
    ],
)
def test_group_may_write_to_a_secret_only_on_a_volume_that_it_shares(tmp_path, directory, file, is_accepted):
    secret = str(tmp_path / "secret")
    os.chown(tmp_path, -1, os.getegid())
    write_secrets(secret, [Secret.new()], replace=False)
    os.chmod(secret, file)
    tmp_path.chmod(directory)
    if is_accepted:
        assert read_secrets(secret)
    else:
        with pytest.raises(SettingError):
            read_secrets(secret)


def test_secret_of_another_user_is_refused_with_the_user_that_must_own_it(tmp_path, monkeypatch):
    def refuse(*arguments):
        raise PermissionError(13, "Permission denied")

    secret = str(tmp_path / "secret")
    write_secrets(secret, [Secret.new()], replace=False)
    monkeypatch.setattr("zkv.runtime.transport.secret.open", refuse, raising=False)  # root can read any file
    with pytest.raises(SettingError, match=f"user {os.geteuid()}, give"):
        read_secrets(secret)
