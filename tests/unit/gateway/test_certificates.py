"""Loading a certificate again after its files have changed."""

import os
import shutil
from pathlib import Path

import pytest

from tests.support.certificates import write_certificate
from zkv.gateway.network.certificates import Certificate


@pytest.fixture
def certificate(tmp_path, monkeypatch):
    """A certificate in `live`, which is a link to `old`. `new` holds the renewed files."""
    monkeypatch.chdir(tmp_path)
    for folder in ("old", "new"):
        os.mkdir(folder)
        write_certificate(f"{folder}/cert", f"{folder}/key")
    os.symlink("old", "live")
    return Certificate("live/cert", "live/key")


def is_renewed(certificate):
    before = certificate.context
    for _ in range(5):
        certificate.refresh()
    return certificate.context is not before


def link(source, target):
    os.symlink(os.path.abspath(source), "link")
    os.replace("link", target)


@pytest.mark.parametrize("install", [shutil.copyfile, os.replace, link])
@pytest.mark.parametrize(("first", "second"), [("cert", "key"), ("key", "cert")])
def test_pair_is_loaded_once_both_files_are_installed(certificate, install, first, second):
    assert not is_renewed(certificate)
    install(f"new/{first}", f"live/{first}")
    assert not is_renewed(certificate)
    install(f"new/{second}", f"live/{second}")
    assert is_renewed(certificate)
    assert not is_renewed(certificate)


def test_link_to_another_folder_is_followed_although_the_files_have_the_same_times(certificate):
    for name in ("cert", "key"):
        shutil.copystat(f"old/{name}", f"new/{name}")
    link("new", "live")
    assert is_renewed(certificate)


def test_files_that_have_just_changed_are_not_loaded_yet(certificate):
    before = certificate.context
    link("new", "live")
    certificate.refresh()
    assert certificate.context is before


@pytest.mark.parametrize("name", ["cert", "key"])
@pytest.mark.parametrize(
    "create",
    [
        lambda path: None,
        os.mkdir,
        os.mkfifo,
        lambda path: Path(path).touch(),
        lambda path: shutil.copyfile(__file__, path),
    ],
    ids=["missing", "folder", "pipe", "empty", "text"],
)
def test_broken_file_is_logged_once_and_the_old_pair_stays(certificate, caplog, name, create):
    os.remove(f"live/{name}")
    create(f"live/{name}")
    assert not is_renewed(certificate)
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    link("new", "live")
    assert is_renewed(certificate)
