"""Hold back operations that need a feature until the manager has confirmed that the cluster has enabled it.

An enabled feature stays enabled, so a client needs to learn of it only once. A missing feature may have been enabled
since, so a call fails only if a WELCOME that arrived during that call still lacks it.
"""

from __future__ import annotations

from zkv.core import operations
from zkv.core.client.calls import UNSUPPORTED, Call, Failure


class FeatureGate:
    """The operations that one client may not send yet."""

    def __init__(self) -> None:
        self.closed_ops = frozenset(operations.FEATURE_OF)
        """The operations whose feature is not known to be enabled."""
        self._learned_ms = float("-inf")
        """When `learn` was last called."""

    def learn(self, enabled: frozenset[str], now_ms: float) -> None:
        """Record the enabled features from the WELCOME of a cluster that has formed."""
        self.closed_ops = frozenset(op for op, feature in operations.FEATURE_OF.items() if feature not in enabled)
        self._learned_ms = now_ms

    def missing(self, call: Call) -> str | None:
        """Return a feature that the call needs and that is not known to be enabled, or None."""
        closed = self.closed_ops.intersection((call.op,) if isinstance(call.op, int) else call.op)
        return operations.FEATURE_OF[min(closed)] if closed else None

    def refusal(self, call: Call, feature: str) -> Failure | None:
        """Return the failure of a call that needs a missing feature, or None while the manager has to be asked."""
        if self._learned_ms < call.started_ms:
            return None
        text = (
            f"this operation needs the feature {feature!r}, which the cluster has not enabled: upgrade all of its "
            "processes (`zkv-admin status` shows their versions)"
        )
        return Failure(UNSUPPORTED, text, unknown=False)
