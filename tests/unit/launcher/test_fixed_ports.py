"""The ports of a launcher's processes behind a firewall."""

from zkv.launcher.files.resume import Options, resume


def test_cluster_on_slurm_keeps_the_usual_port_of_the_manager():
    assert resume(Options(), {"nodes": 3, "options": {"port": 5550}}, None, 0, is_remote=True).fields["port"] == 5550


def test_copy_keeps_fixed_ports_only_if_it_replaces_a_remote_cluster():
    previous = {"nodes": 3, "is_copy": True, "options": {"ports": {"map_port": 5552}}}
    assert resume(Options(), previous, None, 0).fields["ports"] == {}
    assert resume(Options(), previous, None, 0, is_remote=True).fields["ports"] == {"map_port": 5552}
