"""Hold back operations that need a feature until the manager has confirmed that the cluster has enabled it.

An enabled feature stays enabled, so a client needs to learn of it only once. A missing feature may have been enabled
since, so a call fails only if a WELCOME that arrived during that call still lacks it.

The steps of transactions and the calls on collections carry further operations and verbs in their values. The gate
unpacks these values only while the cluster lacks a feature that one of them could need.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import repeat
from typing import Final

from zkv.core import features, operations
from zkv.core.client.calls import UNSUPPORTED, Call, Failure
from zkv.core.keys import any_special
from zkv.core.namespaces import Key, any_tagged
from zkv.core.protocol.collections import VERBS
from zkv.core.protocol.steps import features_within

_OF_KEYS: Final = frozenset((features.TRANSACTIONS, features.ONE_SHARD))
"""The features that tuple keys and the keys of one-shard namespaces need. Older nodes compute other shards for them."""


class FeatureGate:
    """The operations that one client may not send yet."""

    def __init__(self) -> None:
        self.enabled: frozenset[str] = frozenset()
        self.closed_ops = frozenset(operations.FEATURE_OF)
        """The operations that need, or can carry, a feature that is not known to be enabled."""
        self.holds_keys = True
        """Whether some keys need a feature that is not known to be enabled; see `missing_for_keys`."""
        self.was_early = False
        """Whether the last WELCOME came before the cluster had formed, and so told no features."""
        self._learned_ms = float("-inf")
        """When a WELCOME last said for certain which features are missing."""

    def learn(self, enabled: frozenset[str], now_ms: float, *, undecided: bool = False) -> None:
        """Record the enabled features from the WELCOME of a cluster that has formed.

        A manager that has lost its state lists none for a while. It is then `undecided`, and calls keep waiting.
        """
        if not enabled <= self.enabled:
            self.enabled |= enabled
            self.closed_ops = frozenset(op for op in self.closed_ops if not _may_need(op) <= self.enabled)
        self.holds_keys = not self.enabled >= _OF_KEYS
        if not undecided:
            self._learned_ms = now_ms

    def has(self, feature: str) -> bool:
        """Return whether a feature is known to be enabled."""
        return feature in self.enabled

    def missing(self, call: Call) -> str | None:
        """Return a feature that the call needs and that is not known to be enabled, or None."""
        ops = (call.op,) if isinstance(call.op, int) else call.op
        for op in sorted(self.closed_ops.intersection(ops)):
            if operations.FEATURE_OF[op] not in self.enabled:
                return operations.FEATURE_OF[op]
            # The operation itself is enabled, but those that are packed in its values may not be.
            for packed, ttl_ms in zip(call.values or (), call.ttls or repeat(0), strict=False):
                lacking = features_within(op, packed, ttl_ms) - self.enabled
                if lacking:
                    return min(lacking)
        feature = self.missing_for_keys(call.keys) if self.holds_keys else None
        # A scan or watch names its shards, and may use a tuple prefix in any cluster: an older one has no such keys.
        if feature == features.TRANSACTIONS and call.shards is not None:
            return None
        return feature

    def missing_for_keys(self, keys: Sequence[Key]) -> str | None:
        """Return a feature that one of the keys needs and that is not known to be enabled, or None."""
        if features.ONE_SHARD not in self.enabled and any_tagged(keys):
            return features.ONE_SHARD
        if features.TRANSACTIONS not in self.enabled and any_special(keys):
            return features.TRANSACTIONS
        return None

    def refusal(self, call: Call, feature: str) -> Failure | None:
        """Return the failure of a call that needs a missing feature, or None while the manager has to be asked."""
        if self._learned_ms < call.started_ms:  # the feature may have been enabled since the last WELCOME
            return None
        what = "a namespace in braces" if feature == features.ONE_SHARD else "this operation"
        text = (
            f"{what} needs the feature {feature!r}, which the cluster has not enabled: upgrade all of its "
            "processes (`zkv status` shows their versions)"
        )
        return Failure(UNSUPPORTED, text, unknown=False)


def _may_need(op: int) -> set[str]:
    """Return the feature of an operation, and those of everything that its values can carry."""
    needed = {operations.FEATURE_OF[op]}
    if op in operations.PACKED and op in operations.TAKES_VALUE:
        needed.update(operations.FEATURE_OF.get(inner, "") for inner in operations.EVALUATIONS)
        needed.update(verb.feature for verb in VERBS.values())
    if op in operations.STEPS and op in operations.TAKES_VALUE:
        needed.add(features.ONE_SHARD)
    return needed - {""}  # the empty name stands for no feature
