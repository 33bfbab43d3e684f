"""The effect of retries on an overloaded cluster, in the model of `experiments/failures/retries.py`."""

from __future__ import annotations

from experiments.failures.retries import RETRIES, RULES, Model, figures


def test_retry_budget_lets_overloaded_cluster_recover() -> None:
    recovered_s = {}
    for name, retries in RETRIES.items():
        model = Model(retries, RULES["late_counts"], load=0.8, still_ms=1500, seconds=25, seed=1)
        model.run()
        recovered_s[name] = figures(model, 11.5)["recovered_s"]
    assert recovered_s["budget"] is not None
    assert recovered_s["at_once"] is None, "without a budget it should stay overloaded, or the model shows nothing"
