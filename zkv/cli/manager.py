"""`zkv-manager`: runs the manager of one cluster until SIGTERM."""

from __future__ import annotations

from typing import Any

import click

from zkv import __version__
from zkv.cli.common.options import CONTEXT, Command, select_settings, setting_options
from zkv.cli.common.output import start_logging
from zkv.core.settings import ClusterSettings, ManagerConfig

EPILOG = """\
Examples:

  zkv-manager --state-dir state --nodes 5 --replicas 3
      A durable manager on tcp://127.0.0.1:5550 for five nodes, three copies each.
  zkv-manager --state-dir state --bind tcp://0.0.0.0:5550 --secret cluster.secret
      For nodes and clients on other machines, at any address of this one.
  zkv-manager --state etcd://e1:2379,e2:2379,e3:2379/shop --bind tcp://0.0.0.0:5550 --secret cluster.secret
      The same on several machines: one of them leads, and another takes over when it fails. ETCDCTL_USER,
      ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY mean what they do to etcdctl. Some setups need the
      extra zkv[etcd]: see docs/ETCD.md.
  zkv-manager --in-memory --nodes 1 --replicas 1 --bind tcp://127.0.0.1:0
      For an experiment, on any free port; the log says which.

Started again with the same --state-dir it goes on with the cluster that it finds there, and with that
cluster's settings. A local cluster in one command: zkv-launch start --nodes 5 --rep 3

Exit status: 0 after SIGTERM or SIGINT; 2 for wrong settings, a port that is taken, a state directory
that another manager holds, or a cluster that managers with another NAME in the same etcd run.
"""


@click.command(cls=Command, epilog=EPILOG, context_settings=CONTEXT)
@setting_options(ManagerConfig)
@setting_options(ClusterSettings)
@click.version_option(__version__, prog_name="zkv-manager")
def main(**options: Any) -> None:
    """Run the manager: it decides which node holds which shard.

    It is not on the path of a read or write: a cluster goes on without its manager until a node fails.
    """
    cluster = ClusterSettings(**select_settings(ClusterSettings, options))
    config = ManagerConfig(**select_settings(ManagerConfig, options), cluster=cluster)

    from zkv.runtime.manager.server import run  # after the checks: `--help` and usage errors need no ZeroMQ

    start_logging()
    run(config)


if __name__ == "__main__":
    main()
