"""The choice of a node's ports."""

import errno

import pytest

from zkv.core.settings import NodeConfig
from zkv.errors import SettingError
from zkv.runtime.node.own_ports import bind_first_free, candidate_ports


def choose(given, port_range):
    def bind(port):
        if port in (5560, 5561):
            raise OSError(errno.EADDRINUSE, "in use")
        return port

    return bind_first_free(bind, candidate_ports(given, NodeConfig("a", port_range=port_range)))


def test_range_applies_only_to_a_port_that_is_not_given():
    assert [choose(0, "5560-5562"), choose(7000, "5560-5562"), choose(0, None)] == [5562, 7000, 0]
    with pytest.raises(OSError, match="in use"):
        choose(5560, "5560-5562")


@pytest.mark.parametrize("port_range", ["5560-5561", "5560", "0-9", "9-8", "1-65536", "a-b"])
def test_range_that_is_used_up_or_malformed_is_refused(port_range):
    with pytest.raises(SettingError):
        choose(0, port_range)
