"""`zkv`: one command that leads to all others.

Its subcommands are the command objects of the `zkv-*` programs. A program's module is imported only when one of its
commands is used, so `zkv get` starts as quickly as `zkv-client get`.
"""

from __future__ import annotations

import importlib
from typing import Final, NoReturn

import click

from zkv import __version__
from zkv._startup import quick_imports
from zkv.cli.common.options import CONTEXT, CommandGroup
from zkv.cli.common.output import echo

EPILOG = """\
Examples:

  zkv start --detach       start a cluster on this machine, in the background
  zkv put greeting hello
  zkv get greeting

Run `zkv COMMAND --help` for the options, examples and exit statuses of a command. The options that
select a cluster (--manager, --namespace, --secret), --timeout and --json can come before or after it.
"""

_CLUSTER_COMMANDS: Final = {
    "start": "Start a cluster.",
    "status": "Print the cluster's health and its nodes.",
    "stop": "Stop the cluster.",
    "env": "Print the variables or URLs with which programs connect.",
    "scratch": "Open a shell, or run a command, with a temporary cluster.",
}
_PROGRAMS: Final = {
    "launch": "Control the processes: add, kill, restart, upgrade, ...",
    "admin": "Administer the cluster: dump, load, drain, events, user, ...",
    "client": "The commands for keys, with more examples.",
    "worker": "Call a function with each job of a queue.",
    "bench": "Measure throughput and latency.",
    "web": "Serve a live page of the cluster, and Prometheus metrics.",
    "gateway": "Serve Redis clients.",
    "node": "Run one storage node.",
    "manager": "Run the manager.",
}
"""Each is the `main` of the module of that name. The summaries are here so that --help need not import them."""

_SHORTCUTS: Final = {"start": "launch", "stop": "launch", "env": "launch", "status": "admin"}
"""The commands that `zkv` has at the top level besides those of `zkv client`, and their programs."""

_WORDS_OF_OPTION: Final = {"--manager": 2, "--namespace": 2, "--secret": 2, "--timeout": 2, "--json": 1}
"""The options that may precede the subcommand, and how many arguments each occupies."""


def _program(name: str) -> click.Command:
    with quick_imports():
        command: click.Command = importlib.import_module(f"zkv.cli.{name}").main
    return command


def _subcommands(program: str) -> dict[str, click.Command]:
    return dict(getattr(_program(program), "commands", {}))


class _AllCommands(CommandGroup):
    """A group that loads its commands from the other programs on demand."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*_CLUSTER_COMMANDS, *_subcommands("client"), *_PROGRAMS, *self.commands]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in _PROGRAMS or cmd_name == "scratch":
            return _program(cmd_name)
        if cmd_name in self.commands:
            return self.commands[cmd_name]
        group = _program(_SHORTCUTS.get(cmd_name, "client"))
        assert isinstance(group, click.Group)
        return group.get_command(ctx, cmd_name)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Move leading options behind the name of the subcommand, which then validates them as its own."""
        if any(word.partition("=")[0] in ("--put", "--val", "--get") for word in args):
            from zkv.cli.commands.client.flag_forms import as_command  # imported late: most commands do not need it

            args = as_command(ctx, args)
        start = 0
        while start < len(args) and (words := _WORDS_OF_OPTION.get(args[start].partition("=")[0])):
            start += 1 if "=" in args[start] else words
        if not start:
            return super().parse_args(ctx, args)
        if start >= len(args) and not ctx.resilient_parsing:
            ctx.fail(f"no command follows the options: add one, as in `{ctx.info_name} --json status`")
        end = start + 1
        command = self.get_command(ctx, args[start]) if start < len(args) else None
        while isinstance(command, click.Group) and end < len(args) and args[end] in command.commands:
            command = command.commands[args[end]]
            end = end + 1
        return super().parse_args(ctx, [*args[start:end], *args[:start], *args[end:]])

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if not ctx.resilient_parsing and self.get_command(ctx, args[0]) is None:
            self._fail_with_suggestion(ctx, args[0])
        return super().resolve_command(ctx, args)

    def _fail_with_suggestion(self, ctx: click.Context, name: str) -> NoReturn:
        from difflib import get_close_matches

        from zkv.cli.client import REDIS_NAMES

        usages = {
            subcommand: f"{group} {subcommand}"
            for group in ("bench", "admin", "launch")
            for subcommand in _subcommands(group)
        }
        usages |= {subcommand: subcommand for subcommand in self.list_commands(ctx)} | REDIS_NAMES
        usages |= {"help": "--help", "version": "--version", "backup": "admin dump", "restore": "admin load"}
        close = get_close_matches(name.lower(), usages, n=1, cutoff=0.65)
        if close:
            ctx.fail(f"no such command {name!r}: did you mean `{ctx.info_name} {usages[close[0]]}`?")
        ctx.fail(f"no such command {name!r}: `{ctx.info_name} --help` lists the commands")

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Run a cluster"):
            formatter.write_dl(list(_CLUSTER_COMMANDS.items()), col_spacing=5)
        with formatter.section("Read and write keys"):
            formatter.write_text(", ".join(_subcommands("client")))
        with formatter.section("More"):
            formatter.write_dl([*_PROGRAMS.items(), ("completion", completion.get_short_help_str(80))])


@click.group("zkv", cls=_AllCommands, epilog=EPILOG, context_settings=CONTEXT)
@click.version_option(__version__, prog_name="zkv")
def main() -> None:
    """Run and use zkv, a replicated, sharded key-value cluster."""


@main.command(
    epilog="""\
To turn completion on, add the line for your shell to its start-up file:

  eval "$(zkv completion bash)"     ~/.bashrc (bash 4.4 or later)
  eval "$(zkv completion zsh)"      ~/.zshrc, after compinit
  zkv completion fish | source      ~/.config/fish/config.fish
"""
)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a tab completion script for bash, zsh or fish."""
    from click.shell_completion import get_completion_class

    script = get_completion_class(shell)
    assert script is not None
    echo(script(main, {}, "zkv", "_ZKV_COMPLETE").source())
