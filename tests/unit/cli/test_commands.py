"""The commands without a cluster: help, settings, output formats and usage errors."""

from __future__ import annotations

import json
import pickle
import shlex
import subprocess
import sys
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import click
import numpy as np
import pytest
from click.testing import CliRunner

from tests.support.wording import check_wording
from tests.unit.cli.support import COMMANDS, command
from tests.unit.values.samples import Color, Point, User
from zkv.cli.common.client_context import ClientContext
from zkv.cli.common.options import Command, select_settings, setting_options, to_failure
from zkv.codecs import PickleCodec
from zkv.core.settings import ClusterSettings, NodeConfig, settings_of
from zkv.errors import NOT_LISTENING, LockLost, ShardUnavailable, TimedOut, TooLarge, UsageError, WrongType, unreachable
from zkv.text.opaque_values import DISPLAY_ENCODING
from zkv.text.render import as_json, as_text, byte_count, table
from zkv.values import TYPED, Typed


@pytest.mark.parametrize("name", COMMANDS)
def test_program_help_prints_examples_verbatim(name: str) -> None:
    result = CliRunner().invoke(command(name), ["--help-all" if command(name).brief else "--help"])
    assert result.exit_code == 0
    assert ("  zkv get " if name == "client" else f"  zkv {name} ") in command(name).epilog
    assert command(name).epilog in result.output  # not reflowed; test_help.py checks the text


@pytest.mark.parametrize(
    "name",
    [
        "status",
        "map",
        "events",
        "drain",
        "prepare-stop",
        "join",
        "rebalance",
        "advise",
        "reset-shards",
        "forget",
        "declare-dead",
        "slow",
        "top",
        "drill",
    ],
)
def test_admin_command_help_has_examples(name: str) -> None:
    result = CliRunner().invoke(command("admin"), [name, "--help"])
    assert result.exit_code == 0
    assert ("\n  zkv status" if name == "status" else f"\n  zkv admin {name}") in result.output
    assert "--json" in result.output


CLIENT_COMMANDS = (
    "put",
    "get",
    "delete",
    "exists",
    "kind",
    "cas",
    "getset",
    "incr",
    "append",
    "touch",
    "persist",
    "ttl",
    "mput",
    "mget",
    "mdelete",
    "hash",
    "deque",
    "set",
    "sorted-set",
    "stream",
    "keys",
    "scan",
    "range",
    "count",
    "flush",
    "watch",
    "export",
    "import",
    "wait",
    "lock",
    "queue",
)


@pytest.mark.parametrize("name", CLIENT_COMMANDS)
def test_client_command_help_has_examples(name: str) -> None:
    result = CliRunner().invoke(command("client"), [name, "--help"])
    assert result.exit_code == 0
    assert f"\n  zkv {name}" in result.output
    assert "--json" in result.output
    assert all(len(line) <= 116 for line in result.output.splitlines())


def test_list_of_client_commands_is_complete() -> None:
    main = command("client")
    assert isinstance(main, click.Group)
    assert tuple(main.commands) == CLIENT_COMMANDS


def test_every_setting_has_flag_and_variable() -> None:
    result = CliRunner().invoke(command("manager"), ["--help-all"])
    for setting in settings_of(ClusterSettings):
        assert setting.flag in result.output
        assert setting.env is not None
        assert setting.env in result.output


def usage_error(name: str, arguments: list[str], home: Path) -> str:
    """Run a command that must fail with a usage error, and return its stderr."""
    result = CliRunner(env={"HOME": str(home)}).invoke(command(name), arguments)
    assert result.exit_code == 2
    assert "Traceback" not in result.output
    assert not result.stdout
    return result.stderr


@pytest.mark.parametrize(
    ("line", "offender"),
    [
        ("manager --in-memory --shards many", "--shards"),
        ("node", "--name"),
        ("client get", "KEY"),
        ("client get k more", "more"),
        ("client put k", "VALUE"),
        ("client conquer", "conquer"),
        ("client put k v --if-version -1", "--if-version"),
        ("client put k -5 --josn", "--josn"),
        ("client put k --value", "--value"),
        ("client put k -v", "-v"),
        ("client cas k v", "--version"),
        ("client incr k much", "'much'"),
        ("client incr k -1 -2", "-2"),
        ("client append k v --type int", "--type"),
        ("client get k --read backup", "--read"),
        ("client wait", "KEY"),
        ("client lock job", "COMMAND"),
        ("client lock job --ttl 0 -- true", "--ttl"),
        ("client lock job ls -l", "-l"),
        ("client get k --timeout 0", "--timeout"),
        ("admin drain", "NAME"),
        ("admin declare-dead", "NAME"),
    ],
)
def test_usage_error_from_click_names_the_argument(line: str, offender: str, tmp_path: Path) -> None:
    name, *arguments = line.split()
    assert offender in usage_error(name, arguments, tmp_path)


@pytest.mark.parametrize(
    ("line", "offenders"),
    [
        ("manager", ["--state-dir", "--in-memory"]),
        ("manager --in-memory --nodes 2", ["--nodes", "2", "--replicas"]),
        ("manager --in-memory --lease-ms 900", ["--lease-ms", "900"]),
        ("manager --in-memory --bind here", ["--bind", "'here'", "tcp://HOST:PORT"]),
        ("node --name 'a b'", ["'a b'"]),
        ("client mput k", ["KEY=VALUE"]),
        ("client put k five --type int", ["'five'"]),
        ("client mput a=1 b=x --type float", ["'x'"]),
        ("client put k v --if-absent --if-present", ["--if-absent", "--if-present"]),
        ("client put k v --if-present --if-version 0", ["--if-present", "--if-version"]),
        ("client --manager there get k", ["--manager", "'there'", "zkv://HOST:PORT"]),
        ("client get k --timeout 500", ["--timeout", "500.0"]),
        ("client get k --manager tcp://*:1", ["*:1"]),
        ("admin status --manager there", ["tcp://HOST:PORT"]),
        ("admin reset-shards", ["--all-lost"]),
        ("admin reset-shards 3 --all-lost", ["--all-lost"]),
        ("launch start --autoscale 3", ["MIN:MAX"]),
        ("launch start --autoscale 4:3", ["MIN <= MAX"]),
        ("launch start --autoscale 6:9", ["--nodes", "5", "6:9"]),
        ("launch start --weights 1,x", ["--weights", "'1,x'"]),
        ("launch start --weights 0", ["weight", "0"]),
        ("launch start --zones A,,B", ["zone"]),
        ("launch start --shard-map /no/such/file", ["/no/such/file"]),
        ("launch add 2 --count 3", ["--count"]),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_usage_error_from_zkv_names_the_argument(line: str, offenders: list[str], tmp_path: Path) -> None:
    name, *arguments = shlex.split(line)
    message = usage_error(name, arguments, tmp_path).splitlines()[-1]  # the lines before it are click's
    assert [offender for offender in offenders if offender not in message] == []
    check_wording(message)


@pytest.mark.parametrize(
    ("value", "kind", "shown"),
    [("{", "json", "'{'"), ("[" * 100_000, "json", "[…'"), ("1" * 100_001, "int", "1…'")],
    ids=["malformed", "deep", "long"],
)
def test_unparsable_value_is_shown_truncated_with_its_type(value: str, kind: str, shown: str, tmp_path: Path) -> None:
    message = usage_error("client", ["put", "k", value, "--type", kind], tmp_path).splitlines()[-1]
    own_text, _, parser_text = message.partition(" (")  # the parser's text depends on the version of Python
    assert shown in own_text
    assert bool(parser_text) == (kind == "json")
    check_wording(own_text)


def test_invalid_setting_from_environment_is_named_by_variable() -> None:
    result = CliRunner().invoke(command("manager"), ["--in-memory"], env={"ZKV_NODES": "2"})
    assert result.exit_code == 2
    assert "--replicas" in result.stderr
    assert "ZKV_NODES" in result.stderr
    check_wording(result.stderr)


def test_flags_override_environment() -> None:
    seen: list[Any] = []

    @click.command(cls=Command)
    @setting_options(NodeConfig, skip=("memory_limit_bytes",))
    @setting_options(ClusterSettings, skip=("shards",))
    def probe(**options: Any) -> None:
        seen.append(
            (
                NodeConfig(**select_settings(NodeConfig, options)),
                ClusterSettings(**select_settings(ClusterSettings, options)),
            )
        )

    environment = {"ZKV_NODE_NAME": "server7", "ZKV_NODES": "9", "ZKV_REPLICAS": "4", "ZKV_SHARDS": "7"}
    arguments = ["--replicas", "2", "--weight", "2.5"]
    result = CliRunner().invoke(probe, arguments, env=environment)
    assert result.exit_code == 0, result.output
    node, cluster = seen[0]
    assert node == NodeConfig(name="server7", weight=2.5, memory_limit_bytes=0)
    assert cluster == ClusterSettings(nodes=9, replicas=2)


@pytest.mark.parametrize(
    ("error", "status", "detail"),
    [
        (UsageError("bad key"), 2, "bad key"),
        (unreachable("tcp://x:1", NOT_LISTENING), 3, "start the manager"),
        (ShardUnavailable("shard 7 is lost"), 3, "zkv status"),
        (TimedOut("too late"), 4, "too late"),
        (TimedOut("too late", outcome_unknown=False), 4, "too late"),
        (WrongType("no number"), 6, "no number"),
        (TooLarge("too large"), 6, "too large"),
        (LockLost("lost"), 76, "lost"),
        (OSError("no\nspace"), 3, "no space"),
        (RuntimeError("oops"), 70, "RuntimeError: oops"),
        (KeyboardInterrupt(), 130, ""),
    ],
    ids=[
        "usage",
        "unreachable",
        "unavailable",
        "timeout-unknown",
        "timeout-definite",
        "wrong-type",
        "too-large",
        "lock-lost",
        "os-error",
        "bug",
        "interrupt",
    ],
)
def test_exception_becomes_one_line_and_exit_status(error: BaseException, status: int, detail: str) -> None:
    @click.command(cls=Command)
    def failing() -> None:
        raise error

    result = CliRunner().invoke(failing, env={"ZKV_DEBUG": ""})
    assert result.exit_code == status
    assert detail in result.stderr
    check_wording(result.stderr)
    assert result.stderr.count("\n") <= 1
    assert not result.stdout


@pytest.mark.parametrize(
    ("value", "text", "parsed"),
    [
        ("value1", "value1", "value1"),
        ("two\nlines\tand a tab", "two\\nlines\\tand a tab", "two\nlines\tand a tab"),
        ("red \x1b[31m", "red \\x1b[31m", "red \x1b[31m"),
        (b"value1", "value1", {"base64": "dmFsdWUx"}),
        (b"\xff\x00", "b'\\xff\\x00'", {"base64": "/wA="}),
        (b"a\x1b", "b'a\\x1b'", {"base64": "YRs="}),
        (7, "7", 7),
        (None, "None", None),
        (float("inf"), "inf", "inf"),
        ([1, (2, b"x")], "[1, (2, b'x')]", [1, [2, {"base64": "eA=="}]]),
        ({1: 2.5}, "{1: 2.5}", {"1": 2.5}),
        (np.arange(3), "array([0, 1, 2])", [0, 1, 2]),
        (datetime(2026, 7, 1, 12, tzinfo=UTC), "2026-07-01T12:00:00+00:00", "2026-07-01T12:00:00+00:00"),
        (timedelta(seconds=90), "0:01:30", 90.0),
        (Decimal("1.10"), "1.10", "1.10"),
        ({Decimal(1)}, "{Decimal('1')}", ["1"]),
        (2**70, "1180591620717411303424", 2**70),
    ],
)
def test_values_are_formatted_as_text_and_json(value: Any, text: str, parsed: Any) -> None:
    assert as_text(value) == text
    assert json.loads(as_json(value)) == parsed
    assert "\n" not in as_json(value)


def test_table_aligns_columns_and_sizes_have_units() -> None:
    assert table(("name", "n"), [("a", 1), ("long name", 10)]).split("\n") == [
        "name        n",
        "a           1",
        "long name  10",
    ]
    assert [byte_count(n) for n in (0, 1023, 1536, 2**30 * 5)] == ["0 B", "1023 B", "1.5 KiB", "5.0 GiB"]


@pytest.mark.parametrize(
    ("value", "kind", "text", "parsed"),
    [
        (Color.RED, "Color", "Color.RED", "RED"),
        (User("ada", date(1815, 12, 10)), "User", None, {"name": "ada", "born": "1815-12-10", "friends": []}),
        ({Point(1, "a"): Color.RED}, "dict", "{Point(x=1, y='a'): Color.RED}", {"Point(x=1, y='a')": "RED"}),
    ],
)
def test_value_of_unknown_class_is_shown_by_its_fields(value: Any, kind: str, text: str | None, parsed: Any) -> None:
    shown = DISPLAY_ENCODING.decode(TYPED.encode(value))
    assert type(shown).__name__ == kind
    assert as_text(shown) == (text or repr(value))
    assert json.loads(as_json(shown)) == parsed


def test_codec_value_is_shown_as_bytes() -> None:
    assert DISPLAY_ENCODING.decode(Typed(PickleCodec()).encode(range(3))) == pickle.dumps(
        range(3), pickle.HIGHEST_PROTOCOL
    )


@pytest.mark.parametrize("as_json", [True, False])
def test_show_all_names_failed_keys_and_shows_the_rest(as_json: bool) -> None:
    @click.command(cls=Command)
    @click.pass_context
    def several(ctx: click.Context) -> None:
        context = ClientContext(ctx, {"json_": as_json, "timeout": None, "manager": None})
        results = [1, ShardUnavailable("first", outcome_unknown=True), 2, TimedOut("second")]
        context.show_all(["a", "b", "c", "d"], results, lambda key, result: context.show(f"{key}, {result}", key=key))

    done = CliRunner().invoke(several)
    assert done.exit_code == 3
    assert [line.split(": ")[1] for line in done.stderr.splitlines()] == ["b, d", "first"]
    if as_json:
        lines = [json.loads(line) for line in done.stdout.splitlines()]
        assert [(line["key"], line.get("error")) for line in lines] == [
            ("a", None),
            ("b", "ShardUnavailable"),
            ("c", None),
            ("d", "TimedOut"),
        ]
        assert lines[1] == {
            "key": "b",
            "ok": False,
            "error": "ShardUnavailable",
            "message": "first",
            "outcome_unknown": True,
        }
    else:
        assert done.stdout == "a, 1\nc, 2\n"


def test_short_command_imports_no_heavy_modules() -> None:
    """Every operation starts a new process, so unnecessary imports make every operation slower."""
    heavy = {
        "rich",
        "asyncio",
        "numpy",
        "psutil",
        "sqlite3",
        "hypothesis",
        "importlib.metadata",
        "fractions",
        "logging",
        "subprocess",
    }
    code = "import sys, zkv.cli.client; from zkv.client.sync_client import Client; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert heavy.isdisjoint(loaded)


def test_error_names_a_setting_by_its_variable_but_leaves_an_ordinary_noun() -> None:
    @click.command()
    @click.option("--manager", envvar="ZKV_MANAGER")
    def fail(manager: str) -> None:
        for text in ("manager must be an endpoint", "the manager is waiting"):
            click.echo(to_failure(UsageError(text)).message)

    result = CliRunner().invoke(fail, env={"ZKV_MANAGER": "there"})
    assert result.stdout.splitlines() == ["ZKV_MANAGER must be an endpoint", "the manager is waiting"]
