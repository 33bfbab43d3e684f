"""No command silently drops one of the values of a repeated option."""

import click
import pytest
from click.testing import CliRunner

from zkv.cli.common.repeated_options import may_be_overridden, refuse_repeated_options
from zkv.cli.main import main


def commands_below(group):
    ctx = click.Context(group)
    for name in group.list_commands(ctx):
        command = group.get_command(ctx, name)
        yield command
        if isinstance(command, click.Group):
            yield from commands_below(command)


def test_every_command_refuses_two_values_unless_it_honours_both_or_the_option_is_a_setting():
    refused = set()
    overridden = set()
    for command in commands_below(main):
        for option in command.params:
            if not isinstance(option, click.Option) or option.is_flag or option.multiple:
                continue
            flag = max(option.opts, key=len)
            if may_be_overridden(option):
                overridden.add(flag)
            elif flag not in ("--put", "--val", "--get"):  # they have an error of their own
                with pytest.raises(click.UsageError, match=f"{flag} takes one value"):
                    command.make_context(command.name, [flag, "1", f"{flag}=2"])
                refused.add(flag)
    assert {
        "--prefix",
        "--namespace",
        "--into",
        "--match",
        "--manager",
        "--data-dir",
        "--run-dir",
    } <= refused - overridden


@pytest.mark.parametrize(
    "words",
    [
        "export --prefix a --prefix a",
        "export --timeout 1 --timeout 2",
        "export --prefix --prefix --namespace a",
        "lock a --ttl 1 -- sleep --ttl 2",
    ],
)
def test_equal_values_settings_and_words_that_are_no_options_are_accepted(words):
    name, *arguments = words.split()
    refuse_repeated_options(click.Context(main.get_command(click.Context(main), name)), arguments)


@pytest.mark.parametrize("start", ["--namespace a count", "client --namespace a count", "queue --namespace a list"])
def test_namespaces_before_and_after_the_subcommand_must_agree(start):
    result = CliRunner().invoke(main, [*start.split(), "--namespace", "b", "--manager", "tcp://127.0.0.1:1"])
    assert (result.exit_code, "takes one value" in result.stderr) == (2, True)
