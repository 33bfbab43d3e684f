"""The password of etcd reaches another machine only through TLS."""

import pytest

from zkv.errors import SettingError
from zkv.runtime.manager.stores.etcd import refuse_clear_password


def test_password_is_refused_only_beyond_loopback_and_without_tls(monkeypatch):
    monkeypatch.delenv("ETCDCTL_USER", raising=False)
    refuse_clear_password("etcd://e1:2379/shop")
    monkeypatch.setenv("ETCDCTL_USER", "root:sesame")
    refuse_clear_password("etcds://e1:2379/shop")
    refuse_clear_password("etcd://127.0.0.1:2379,localhost:2379,[::1]:2379/shop")
    with pytest.raises(SettingError, match="e1") as refusal:
        refuse_clear_password("etcd://127.0.0.1:2379,e1:2379/shop")
    assert "sesame" not in str(refusal.value)
