"""The ports of a launcher's processes behind a firewall."""

from zkv.launcher.files.resume import Options, resume
from zkv.launcher.fixed_ports import NodePorts


def test_nodes_of_one_host_keep_separate_ports_until_they_leave():
    ports = NodePorts({"node": 5560, "direct": 5561})
    first = ports.assign("server1", "alpha")
    assert ports.assign("server2", "beta")[1::2] == ["tcp://beta:5560", "5561"]
    assert ports.assign("server3", "alpha")[1::2] == ["tcp://alpha:5562", "5563"]
    ports.release("server1")
    assert ports.assign("server3", "alpha")[1] == "tcp://alpha:5562"
    assert ports.assign("server4", "alpha") == first


def test_node_gets_another_port_if_an_adopted_node_has_its_own():
    ports = NodePorts({"node": 5560})
    first, second = ports.assign("server1", "alpha"), ports.assign("server2", "alpha")
    ports.record("server1", second[1])
    assert ports.assign("server2", "alpha") == first


def test_cluster_on_slurm_keeps_the_usual_port_of_the_manager():
    assert resume(Options(), {"nodes": 3, "options": {"port": 5550}}, None, 0, is_remote=True).fields["port"] == 5550


def test_copy_keeps_fixed_ports_only_if_it_replaces_a_remote_cluster():
    previous = {"nodes": 3, "is_copy": True, "options": {"ports": {"node": 5560}}}
    assert resume(Options(), previous, None, 0).fields["ports"] == {}
    assert resume(Options(), previous, None, 0, is_remote=True).fields["ports"] == {"node": 5560}
