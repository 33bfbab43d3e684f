"""A secret as text: the forms in which platforms provide it, and the places where it must not appear."""

import base64
import json
import pickle
import re
import traceback
from importlib import import_module
from urllib.parse import quote, quote_plus

import pytest
from click.testing import CliRunner

from zkv import AsyncClient, Client, LocalCluster, SecretText, SettingError, UsageError
from zkv.core.settings import NodeConfig
from zkv.core.users import User
from zkv.integrations.clients import client_at
from zkv.runtime.client.discovery import find_secret
from zkv.runtime.transport.secret import (
    CLIENT,
    MEMBER,
    READER,
    Keyring,
    Secret,
    one_line_of,
    read_secrets,
    write_secrets,
)

ROTATING = (Secret(MEMBER, 9, bytes(range(32))), Secret(MEMBER, 10, bytes(range(32, 64))))
USER = User("2.shop-eu_1", 7, 1, {})
KINDS = {
    "user": (ROTATING[0].for_user(USER),),
    "user in a rotation": tuple(secret.for_user(USER) for secret in ROTATING),
    "client": (ROTATING[0].for_role(CLIENT),),
    "reader": (ROTATING[0].for_role(READER),),
    "member in a rotation": ROTATING,
}
SECRETS = KINDS["user in a rotation"]
LINE = one_line_of(SECRETS)
CONTENT = f"# zkv user {USER.name}\n" + "".join(f"zkv1 client {row.number} {row.content.hex()}\n" for row in SECRETS)
MANAGER = "tcp://127.0.0.1:9"
"""No test here gets as far as connecting."""

CHANGES = {
    "unchanged": lambda text: text,
    "bytes": str.encode,
    "CRLF": lambda text: text.replace("\n", "\r\n"),
    "escaped": lambda text: text.replace("\n", "\\n"),
    "escaped CRLF": lambda text: text.replace("\n", "\\r\\n"),
    "escaped twice": lambda text: json.dumps(json.dumps(text)),
    "spaces": lambda text: " ".join(text.split()),
    "JSON": json.dumps,
    "quotes": lambda text: f"'{text}'",
    "blanks": lambda text: f'\ufeff \t"{text}" \r\n',
}


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch, tmp_path):
    for name in ("ZKV_SECRET", "ZKV_SECRET_FILE", "ZKV_MANAGER", "ZKV_RUN_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)


def assert_hidden(text):
    keys = [secret.content.hex() for secret in SECRETS]
    assert not [key for key in keys for start in range(0, 128, 8) if key[start : start + 8] in text]
    assert not [secret for secret in SECRETS if repr(secret.content[:8])[2:-1] in text]


def report_of(error, *, variables=False):
    """Return all that a log or an error reporter shows of an exception, apart from the frame of the test."""
    below = error.__traceback__.tb_next
    shown = traceback.TracebackException(type(error), error, below, capture_locals=variables)
    return "".join(shown.format()) + repr(error) + repr(error.__context__) + repr(vars(error))


@pytest.mark.parametrize("kind", KINDS)
def test_each_form_of_the_text_gives_the_secrets_of_the_file(kind, tmp_path):
    file = tmp_path / "secret"
    write_secrets(str(file), KINDS[kind], replace=False)
    line = one_line_of(KINDS[kind])
    assert re.fullmatch(r"[A-Za-z0-9._-]+", line)
    for text in (file.read_text(), line, f"{line}\n"):
        for name, change in CHANGES.items():
            assert read_secrets(SecretText(change(text))) == KINDS[kind], name
    file.write_text(f"{line}\n")
    assert read_secrets(str(file)) == KINDS[kind]


def test_equal_texts_are_interchangeable():
    assert {SecretText(LINE), SecretText(CONTENT)} == {SecretText(LINE)}
    assert SecretText(LINE) != SecretText(one_line_of(KINDS["user"]))
    assert (SecretText(LINE).user, SecretText(one_line_of(ROTATING)).user) == (USER.name, None)


INVALID = {
    "empty": "",
    "blank": " \n",
    "truncated": CONTENT[:-3],
    "truncated line": LINE[:100],
    "only the key": SECRETS[0].content.hex(),
    "wrapped": f"{LINE[:76]}\n{LINE[76:]}",
    "key as number": f"zkv1 client {SECRETS[0].content.hex()} 1",
    "three secrets": CONTENT + CONTENT,
    "newer format": LINE.replace("zkv1", "zkv2"),
    "unknown role": LINE.replace("client", "root"),
    "base64": base64.b64encode(CONTENT.encode()).decode(),
    "too long": CONTENT + " " * 5000,
}


@pytest.mark.parametrize("name", INVALID)
def test_invalid_text_is_refused_and_not_shown_even_in_variables(name, monkeypatch):
    with pytest.raises(SettingError) as refused:
        SecretText(INVALID[name])
    assert_hidden(report_of(refused.value, variables=True))
    if INVALID[name]:
        monkeypatch.setenv("ZKV_SECRET", INVALID[name])
        with Client(MANAGER) as kv, pytest.raises(SettingError, match="ZKV_SECRET") as refused:
            kv.get("key")
        assert_hidden(report_of(refused.value, variables=True))


def test_text_is_never_taken_for_a_path(tmp_path):
    write_secrets(str(tmp_path / "secret"), SECRETS, replace=False)
    for given in (str(tmp_path / "secret"), tmp_path / "secret", None, b"\xff"):
        with pytest.raises(SettingError):
            SecretText(given)


def test_file_takes_precedence_over_text_and_text_over_the_address(monkeypatch):
    monkeypatch.setenv("ZKV_MANAGER", f"{MANAGER}?secret=/from/address")
    monkeypatch.setenv("ZKV_SECRET", "")
    assert find_secret(MANAGER) == "/from/address"
    monkeypatch.setenv("ZKV_SECRET", LINE)
    assert find_secret(MANAGER) == SecretText(LINE)
    monkeypatch.setenv("ZKV_SECRET_FILE", "/from/variable")
    assert find_secret(MANAGER) == "/from/variable"


@pytest.mark.parametrize("path", ["{}/a secret", "a secret", "/missing/" + "f" * 64, "~/key", "../key", "keys/zkv.key"])
def test_path_in_the_variable_for_text_is_ignored(path, monkeypatch, tmp_path):
    write_secrets(str(tmp_path / "a secret"), SECRETS, replace=False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZKV_SECRET", path.format(tmp_path))
    assert find_secret(MANAGER) == ""
    monkeypatch.setenv("ZKV_MANAGER", f"{MANAGER}?secret=/from/address")
    assert find_secret(MANAGER) == "/from/address"


def test_objects_do_not_show_the_secret():
    text = SecretText(LINE)
    keyring = Keyring(text, CLIENT)
    with Client(MANAGER, secret=text) as kv:
        shown = [text, vars(text), vars(keyring), keyring.candidates(), keyring.candidates()[0].own, kv, vars(kv)]
        assert_hidden(f"{shown} {text} {kv._repr_html_()} {kv._connection_options()}")


def test_secret_of_the_environment_is_pickled_by_name(monkeypatch):
    monkeypatch.setenv("ZKV_SECRET", LINE)
    pickled = pickle.dumps(find_secret(MANAGER))
    assert SECRETS[0].content not in pickled
    assert pickle.loads(pickled) == SecretText(LINE)
    monkeypatch.delenv("ZKV_SECRET")
    with pytest.raises(SettingError, match="ZKV_SECRET"):
        pickle.loads(pickled)


def celery_app(**settings):
    return import_module("celery").Celery(set_as_current=False, **settings)


MISTAKES = {
    "secret": lambda text: Client(MANAGER, secret=text),
    "secret as bytes": lambda text: AsyncClient(MANAGER, secret=text.encode()),
    "secret of a cluster": lambda text: LocalCluster(secret=text),
    "secret of a node": lambda text: NodeConfig(name="a", secret=text),
    "address": Client,
    "host": lambda text: Client(f"tcp://{text}:9"),
    "namespace": lambda text: Client(MANAGER, namespace=text),
    "option": lambda text: Client(f"{MANAGER}?secret={text}"),
    "encoded option": lambda text: Client(f"{MANAGER}?secret={quote(text)}"),
    "option of a form": lambda text: Client(f"{MANAGER}?secret={quote_plus(text)}"),
    "option of a malformed address": lambda text: Client(f"db?secret={text}"),
    "password": lambda text: Client(f"tcp://shop:{quote(text)}@127.0.0.1:9"),
    "adapter's URL": lambda text: client_at(f"zkv://127.0.0.1:9/shop?secret={quote(text)}"),
    "adapter's option": lambda text: client_at(MANAGER, secret=text),
    "adapter's conflict": lambda text: client_at(f"{MANAGER}?secret=file", secret=text),
    "broker": lambda text: repr(celery_app(broker=f"zkv://127.0.0.1:9?secret={quote(text)}").connection()),
    "broker's password": lambda text: celery_app(broker=f"zkv://a:{quote(text)}@127.0.0.1:9").connection().as_uri(),
    "backend": lambda text: celery_app(backend=f"zkv://127.0.0.1:9?secret={quote(text)}").backend.as_uri(),
}


@pytest.mark.extended
@pytest.mark.parametrize("mistake", MISTAKES)
def test_text_in_place_of_a_path_or_address_is_refused_and_not_shown(mistake):
    for text in (LINE, CONTENT, json.dumps(CONTENT)):
        with pytest.raises(UsageError) as refused:
            MISTAKES[mistake](text)
        assert_hidden(report_of(refused.value))


@pytest.mark.parametrize("text", [LINE, CONTENT], ids=["line", "content"])
def test_text_in_the_variable_for_a_path_is_not_shown_even_in_variables(text, monkeypatch):
    monkeypatch.setenv("ZKV_SECRET_FILE", text)
    with Client(MANAGER) as kv, pytest.raises(SettingError, match="into ZKV_SECRET") as refused:
        kv.get("key")
    assert_hidden(report_of(refused.value, variables=True))


@pytest.mark.parametrize(
    "command",
    [
        "get key --json",
        "mget a b --json",
        "put key value",
        "status",
        "admin secret client out",
        "start --port 0",
        "node --name a --data-dir data",
        "manager --in-memory --bind tcp://127.0.0.1:0",
        "web --port 0",
    ],
)
def test_commands_refuse_text_in_place_of_a_path_and_do_not_show_it(command, tmp_path):
    mistakes = [(["--secret", *CONTENT.split()], {}), (["--secret", *CONTENT.split()[4:]], {})]  # an unquoted $(cat)
    for text in (LINE, CONTENT):
        mistakes += [(["--secret", text], {}), ([f"--secret={text}"], {}), ([], {"ZKV_SECRET_FILE": text})]
    if not command.startswith(("start", "manager", "admin secret")):
        mistakes += [(["--manager", f"{MANAGER}?secret={LINE}"], {}), ([], {"ZKV_MANAGER": f"{MANAGER}?secret={LINE}"})]
    for arguments, variables in mistakes:
        runner = CliRunner(env={"ZKV_MANAGER": MANAGER, **variables})
        result = runner.invoke(import_module("zkv.cli.main").main, [*command.split(), *arguments], prog_name="zkv")
        assert result.exit_code == 2, result.output
        assert_hidden(result.output)
    for file in filter(lambda path: path.is_file(), tmp_path.rglob("*")):
        assert_hidden(file.read_text(errors="replace"))


def test_usage_errors_of_commands_do_not_quote_a_secret():
    for arguments in ([LINE], ["status", LINE], ["status", *CONTENT.split()], ["admin", "secret", "text", LINE]):
        result = CliRunner().invoke(import_module("zkv.cli.main").main, arguments, prog_name="zkv")
        assert result.exit_code == 2
        assert_hidden(result.output)
