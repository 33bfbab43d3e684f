"""The command-line programs. Each module here is one entry point and defines `main`.

Those from `admin` to `node`, and `web`, are also installed as programs of their own, such as `zkv-node`.

    main        zkv: leads to all the others
    admin       zkv admin: inspect and administer a cluster
    bench       zkv bench: measure throughput and latency
    client      zkv client: read and write keys from a shell
    gateway     zkv gateway: serve Redis clients
    launch      zkv launch: start, control and stop the processes of a cluster
    manager     zkv manager: run the manager
    node        zkv node: run a storage node
    scratch     zkv scratch: run a shell or a command with a temporary cluster
    web         zkv web: serve the web page and Prometheus metrics
    worker      zkv worker: call a function with each job of a queue
    commands/   the subcommands, by subject
    common/     options, error handling, output and progress displays

Every command is a new process, so start-up time matters. Expensive modules (ZeroMQ, rich, the client) are imported
inside the functions that use them, which keeps `--help` and usage errors fast.
"""

import os
import sys

_SERVERS = ("node", "manager", "gateway", "web", "start", "worker")


def _exit_on_sigterm_as_pid_1() -> None:
    """Make SIGTERM end this process if it is PID 1, for which the kernel discards signals that have no handler.

    The process exits without cleaning up, as any other would. A program that must clean up installs its own handler
    before it changes anything.
    """
    if os.getpid() != 1:
        return
    import signal
    import threading

    def exit_at_once(number: int, frame: object) -> None:
        os._exit(0 if _is_server() else 128 + number)

    if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, exit_at_once)


def _is_server() -> bool:
    """Return whether this process runs a server, for which SIGTERM is the normal end."""
    return any(f"{__name__}.{name}" in sys.modules or sys.argv[1:2] == [name] for name in _SERVERS)


_exit_on_sigterm_as_pid_1()  # before the programs' imports, which take most of their start-up time
