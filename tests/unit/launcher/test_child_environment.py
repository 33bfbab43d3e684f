"""The variables that a launched process inherits."""

from zkv.launcher.processes import child_environment


def test_child_inherits_the_debug_variable_but_no_setting(monkeypatch):
    monkeypatch.setenv("ZKV_DEBUG", "1")
    monkeypatch.setenv("ZKV_SHARDS", "8")
    assert child_environment().keys() & {"ZKV_DEBUG", "ZKV_SHARDS"} == {"ZKV_DEBUG"}
