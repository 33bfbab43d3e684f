"""`zkv-client`: single operations from a shell.

Each operation is a new process. So only what it needs is imported, and only operations that may last long subscribe to
the shard map. The operations on named keys are in `zkv.cli.commands.keys`, those on all keys with a prefix in
`zkv.cli.commands.scans`; `wait` and `lock` are here.
"""

from __future__ import annotations

from typing import Any, Final

import click

from zkv import __version__
from zkv.cli.commands import keys as keycommands
from zkv.cli.commands import scans
from zkv.cli.common.client_context import (
    REQUEST_LIMIT_S,
    ClientContext,
    common_options,
    decode_argument,
    operation,
    with_string_numbers,
)
from zkv.cli.common.options import CONTEXT, EXIT_LOCK_LOST, EXIT_NOT_LOCKED, CommandGroup, Failure
from zkv.cli.common.output import echo
from zkv.errors import TooLarge, UsageError, ZkvError
from zkv.text.render import as_json

EPILOG = """\
Examples:

  zkv-client put key1 value1                     OK, server1
  zkv-client get key1                            key1, value1, server1
  zkv-client get key1 --json                     {"key": "key1", "found": true, "value": "value1", ...}
  zkv-client get key1 --raw                      value1, and nothing else: for scripts
  zkv-client put photo - < photo.png             standard input
  zkv-client mput a=1 b=2                        one line for each
  zkv-client put visits 5 --type int             values are strings unless --type says otherwise
  zkv-client incr visits                         visits, 6
  zkv-client put leader host1 --if-absent        exit status 5 if there is one already
  zkv-client put session:7 ada --ttl 60          gone after a minute
  zkv-client count user:                         how many keys begin with user:
  zkv-client scan user:                          them and their values
  zkv-client watch user:                         what happens to them, as it happens
  zkv-client lock nightly -- make report         one at a time, on whatever machine
  zkv-client --namespace shop keys               the keys of one application
  ZKV_MANAGER=zkv://10.0.0.1:5550/shop zkv-client get key1

The server named is the one that answered. Each command has --help with examples of its own.
One line is one key: line ends and other control characters are escaped, except by --raw into a pipe or file.

Exit status: 0 done; 1 the key does not exist; 2 wrong usage; 3 no manager, no server for the key,
or no room there; 4 the deadline passed (a write may or may not have been done); 5 the condition did not
hold, nothing was changed; 6 the stored value is of the wrong type, or would become too large, and that key
was not changed; 130 interrupted; 141 nobody reads the output any more. `lock` has the exit status of its command,
and those that its --help names. When mput, mdelete or flush fails, it says how many keys it has changed.
"""


_REDIS_NAMES: Final = {"set": "put KEY VALUE [--ttl SECONDS]", "expire": "touch KEY --ttl SECONDS"}


class _Operations(CommandGroup):
    """Points from the names of Redis commands to those of zkv."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if (usage := _REDIS_NAMES.get(args[0].lower())) and not ctx.resilient_parsing:
            ctx.fail(f"there is no command {args[0]!r}: use `zkv-client {usage}`")
        return super().resolve_command(ctx, args)


@click.group(cls=_Operations, epilog=EPILOG, context_settings=CONTEXT)
@click.version_option(__version__, prog_name="zkv-client")
@click.pass_context
def main(ctx: click.Context, /, **options: Any) -> None:
    """Read and write single keys of a zkv cluster, list, count, flush and watch them, wait for them, hold locks."""
    ctx.obj = options


@operation("""\
  zkv-client wait ready:1 ready:2 && echo both are there
  zkv-client wait config --timeout 60            exit status 4 if it does not appear in time
  zkv-client wait config --timeout inf
""")
@click.argument("keys", nargs=-1, required=True, metavar="KEY...")
def wait(ctx: click.Context, /, keys: tuple[str, ...], **options: Any) -> None:
    """Wait until all KEYs exist; prints OK as soon as the last of them is put."""
    context, names = ClientContext(ctx, options), list(map(decode_argument, keys))
    with context.client(limit_s=REQUEST_LIMIT_S, subscribe=True, keys=names) as kv:
        kv.wait(names, timeout_s=context.timeout_s)
    context.show("OK", keys=names, ok=True)


@operation("""\
  zkv-client lock nightly -- make report         waits for the lock as long as --timeout says
  zkv-client lock nightly --wait 0 -- make report
                                                 exit status 75 if somebody else holds it
  zkv-client lock import --ttl 30 --wait inf -- sh -c 'psql -v token=$ZKV_LOCK_TOKEN -f import.sql'

The lock is renewed while COMMAND runs. It is lost if that does not succeed for --ttl seconds: when this
machine was suspended, or the cluster could not be reached. COMMAND is sent SIGTERM then; but it may have gone
on for a moment while somebody else held the lock, or longer if this process was killed. What COMMAND changes
should therefore refuse tokens less than the greatest that it has seen: ZKV_LOCK_TOKEN grows from holder to
holder. A --ttl below two seconds may run out while a server is replaced. With a namespace, COMMAND gets a
ZKV_MANAGER that names the same cluster and namespace.

Exit status: that of COMMAND (128 + N if signal N ended it; 126 or 127 if it cannot be run or found);
2 wrong usage; 75 the lock could not be taken, and COMMAND was not run; 76 the lock was lost meanwhile.
""")
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="-- COMMAND...")
@click.option(
    "--ttl",
    "ttl_s",
    type=click.FloatRange(0.1, 86400),
    default=10.0,
    show_default=True,
    metavar="SECONDS",
    help="If the holder dies, the lock is free this long after its last renewal.",
)
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    help="How long to wait for the lock; 0: not at all; inf: for ever.  [default: as --timeout]",
)
def lock(
    ctx: click.Context, /, name: str, command: tuple[str, ...], ttl_s: float, wait_s: float | None, **options: Any
) -> None:
    """Run COMMAND while holding the lock NAME."""
    from zkv.cli.common.partial_work import error_fields, print_result

    context = ClientContext(ctx, options)
    with context.client(limit_s=REQUEST_LIMIT_S, subscribe=True, lock=name) as kv:
        held = kv.lock(name, ttl_s)
        try:
            held.acquire(context.timeout_s if wait_s is None else wait_s)
            if not held.held:  # the answer took longer than the lock's lifetime
                held.renew()
        except ZkvError as error:
            if isinstance(error, UsageError) and not isinstance(error, TooLarge):
                raise
            context.show_error(error, lock=name, ran=False)
            caveat = f"; the lock may have been taken, and then expires in {ttl_s:g} s" if error.outcome_unknown else ""
            raise Failure(f"{error}: the command was not run{caveat}", EXIT_NOT_LOCKED) from None
        except KeyboardInterrupt as error:
            if context.json:
                echo(as_json({"lock": name, **error_fields(error), "outcome_unknown": True, "ran": False}))
            echo("interrupted: the command was not run", err=True)
            raise
        from zkv.cli.commands.lock import run_locked  # only now: a command that does not get the lock should end fast

        try:
            outcome = run_locked(kv, held, command, context.environment())
        except Failure as error:
            if context.json:
                echo(as_json({"lock": name, **error_fields(error), "outcome_unknown": False, "ran": False}))
            raise
    if context.json:
        fields = {"lock": name, "ok": not outcome.lost, "token": outcome.token, "status": outcome.status}
        fields |= {"ran": True, "released": outcome.released}
        fields |= {"error": "LockLost", "message": outcome.lost} if outcome.lost else {}
        print_result(as_json(with_string_numbers(fields)))
    raise click.exceptions.Exit(EXIT_LOCK_LOST if outcome.lost else outcome.status)


main.params[:0] = common_options()
for _command in (*keycommands.COMMANDS, *scans.COMMANDS, wait, lock):
    main.add_command(_command)

if __name__ == "__main__":
    main()
