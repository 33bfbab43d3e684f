"""Finds the options of a start that cannot do what their help says, given the other options.

They are not refused, because scripts that pass them have always started a cluster.
"""

from __future__ import annotations

from collections.abc import Iterator

from zkv.launcher.files.resume import Options
from zkv.launcher.spec import ClusterSpec


def ineffective_options(given: Options, spec: ClusterSpec, *, has_data_dir: bool) -> Iterator[str]:
    """Yield a sentence about each such option. `spec` includes what is kept from the last start, and `given` does not.

    `has_data_dir` says whether --data-dir was given.
    """
    settings = spec.cluster_settings()
    if "loss_grace_s" in given.settings and settings.on_loss != "reset":
        yield "--loss-grace has no effect without --on-loss reset"
    if given.settings.get("eviction", "none") != "none" and not settings.memory_limit_bytes:
        yield "without a --memory-limit, --eviction affects only the namespaces that have a quota"
    if "timeout_limit_ms" in given.settings:
        from zkv.client.internal.clients import DEFAULT_TIMEOUT_S  # imported late, because commands must start quickly

        if settings.timeout_limit_ms < 1000 * DEFAULT_TIMEOUT_S:
            yield f"--timeout-limit-ms makes clients fail unless they lower their timeout of {DEFAULT_TIMEOUT_S:g} s"
    if given.ports.get("web_port") and spec.web is None:
        yield "--web-port has no effect without --web"
    inherits_secret = spec.secure and not given.secure and not given.secret
    if spec.insecure and inherits_secret:
        yield "--insecure does not remove the secret that an earlier start asked for: --no-secure turns it off"
    if spec.autoscale is None:
        for name in given.autoscale_times or ():
            yield f"--autoscale-{name.removesuffix('_s')} has no effect without --autoscale"
    has_one_primary = settings.shards == 1 or settings.joint_shards == "auto"
    if given.weights and has_one_primary and spec.nodes <= spec.replicas:
        yield "--weights has no effect while each node holds all shards, and one serves them: give more --nodes"
    directory = spec.remote.directory if spec.remote else spec.data_dir
    if has_data_dir and not directory:
        yield "--data-dir stores nothing with --durability none"
    if spec.shard_map is not None:
        placing = {"zones": bool(given.zones), "weights": bool(given.weights)}
        placing |= {"scatter-width": "scatter_width" in given.settings, "shards": "shards" in given.settings}
        for name in filter(placing.get, placing):
            yield f"--{name} has no effect on the placement, which --shard-map fixes"
    elif 0 < len(set(given.zones)) < spec.replicas:
        yield f"--zones names fewer zones than the {spec.replicas} replicas of a key, so some of those share a zone"
