"""The command reference lacks no command and no option, and is the same on every machine and with every click."""

import configparser
import importlib
import re
import subprocess
import sys

import click
import pytest

from docs.tools import commands
from tests.docs.pages import ROOT
from tests.process.support import WAIT_S, environment

PAGE = (ROOT / "docs/reference/commands.md").read_text(encoding="utf-8")
SECTIONS = dict(re.findall(r"(?ms)^#+ ([^\n]*)\n(.*?)(?=^#|\Z)", PAGE))


def programs():
    """Return the programs that setup.cfg installs, by name."""
    config = configparser.ConfigParser()
    config.read(ROOT / "setup.cfg", encoding="utf-8")
    scripts = re.findall(r"(\S+) = (\S+):main", config["options.entry_points"]["console_scripts"])
    return {name: importlib.import_module(module).main for name, module in scripts}


def tree(name, command):
    yield name, command
    if isinstance(command, click.Group):
        ctx = click.Context(command)
        for word in command.list_commands(ctx):
            yield from tree(f"{name} {word}", command.get_command(ctx, word))


def section_of(name):
    section = SECTIONS[name.replace("zkv client ", "zkv ")]
    alias = re.search(r"This is another name for \[`(.*)`\]", section)
    return SECTIONS[alias[1]] if alias else section


def test_every_command_has_a_section_with_all_its_options():
    roots = {name.replace("-", " "): program for name, program in programs().items()}
    found = dict(item for name, root in roots.items() for item in tree(name, root))
    assert len(found) > 150
    for name, command in found.items():
        section = section_of(name)
        assert command.help, name
        for option in command.params:
            if isinstance(option, click.Option) and not option.hidden:
                assert option.help, (name, option.name)
                for flag in (*option.opts, *option.secondary_opts):
                    assert re.search(rf"(?m)^(\| |\[Common options).*`{flag}[ `]", section), (name, flag)
                assert not option.envvar or f"`{option.envvar}`" in section + SECTIONS["Common options"], name


def test_every_program_is_named():
    assert [name for name in programs() if f"`{name}`" not in commands.HEAD] == []


@pytest.mark.process
def test_page_is_current_in_another_environment(tmp_path):
    changes = {
        "HOME": str(tmp_path),
        "COLUMNS": "40",
        "ZKV_RUN_DIR": str(tmp_path),
        "ZKV_NODES": "9",
        "PYTHONUTF8": "1",
    }
    generated = subprocess.run(
        [sys.executable, "-c", "from docs.tools import commands; print(commands.to_markdown(), end='')"],
        cwd=ROOT,
        env=environment() | changes,
        capture_output=True,
        encoding="utf-8",
        timeout=WAIT_S,
        check=True,
    ).stdout
    is_current = generated == PAGE  # pytest would take minutes to show the differences
    assert is_current, "run `make reference`"
