"""A start that repeats its options does not undo `zkv admin set` (SAFETY 74)."""

import json
from types import SimpleNamespace

import pytest

from zkv.core.settings import ClusterSettings
from zkv.errors import SettingError
from zkv.launcher.files import spec_builder
from zkv.launcher.files.datadir import SPEC_FILE, previous_cluster, spec_files
from zkv.launcher.files.resume import Options
from zkv.launcher.spec import NodeTraits, node_names


class Directory:
    """A data directory, and the settings in its manager's state."""

    def __init__(self, path):
        self.path = path
        self.data = path / "data"
        self.intended = ClusterSettings()

    def build(self, nodes=None, replicas=None, **settings):
        options = Options(nodes=nodes, replicas=replicas, settings=settings)
        return spec_builder.build_spec(options, run_dir=str(self.path), data_dir=str(self.data), default_port=0)

    def start(self, **options):
        """Return the nodes, the replicas and `min_in_sync` of a start that succeeds."""
        self.spec = self.build(**options).spec
        self.intended = self.spec.cluster_settings()
        self.resize(self.spec.nodes)
        return self.spec.nodes, self.spec.replicas, self.intended.min_in_sync

    def resize(self, nodes):
        for file in self.data.glob("*/*.wal"):
            file.unlink()
        for name in node_names(nodes):
            (self.data / name).mkdir(parents=True, exist_ok=True)
            (self.data / name / "00000001.wal").touch()
        members = dict.fromkeys(node_names(nodes), NodeTraits())
        for path, content in spec_files(self.spec, members, formed=True).items():
            path.write_bytes(content.data)

    def set(self, **values):
        self.intended = self.intended.amended(values)


@pytest.fixture
def directory(tmp_path, monkeypatch):
    found = Directory(tmp_path)
    monkeypatch.setattr(spec_builder, "_manager_state", lambda _: SimpleNamespace(intended=found.intended))
    return found


@pytest.mark.parametrize("has_record", [True, False])
@pytest.mark.parametrize("options", [{"nodes": 1}, {"nodes": 1, "replicas": 1}, {"nodes": 2, "replicas": 1}])
def test_rule_74_first_options_resume_a_cluster_that_has_grown(directory, options, has_record):
    directory.start(**options)
    directory.resize(3)
    directory.set(replicas=3)
    if not has_record:
        plan = json.loads((directory.data / SPEC_FILE).read_bytes())
        del plan["given"]
        (directory.data / SPEC_FILE).write_text(json.dumps(plan))
    for repeated in (options, options, {}, options):
        assert directory.start(**repeated) == (3, 3, 0)
        assert not directory.spec.resizes


@pytest.mark.parametrize(("name", "place"), [("replicas", 1), ("min_in_sync", 2)])
@pytest.mark.parametrize(("first", "chosen"), [(1, 3), (3, 1)])
def test_rule_74_start_applies_only_a_new_value(directory, name, place, first, chosen):
    directory.start(nodes=3, **{name: first})
    directory.set(**{name: chosen})
    built = directory.build(**{name: first})
    assert len(built.notes) == 1
    assert name in built.spec.amend_flags()[2].split(",")
    starts = [{name: first}, {}, {name: first}, {name: 2}, {name: first}]
    assert [directory.start(**options)[place] for options in starts] == [chosen, chosen, chosen, 2, first]


def test_value_that_was_never_given_is_new(directory):
    directory.start(nodes=1)
    directory.resize(3)
    directory.set(replicas=3)
    with pytest.raises(SettingError, match="also give --rep 2"):
        directory.build(nodes=2)
    assert directory.start(nodes=1, replicas=1) == (1, 1, 0)


def test_repeated_value_returns_after_a_start_with_too_few_nodes(directory):
    directory.start(nodes=3, replicas=3)
    directory.resize(2)
    assert directory.start() == (2, 2, 0)
    assert directory.start(nodes=3, replicas=3) == (3, 3, 0)


def test_launcher_can_reattach_after_a_change_of_replicas(directory):
    directory.start(nodes=3, replicas=1)
    directory.set(replicas=3)
    plan = previous_cluster(str(directory.data))
    assert [directory.build(replicas=given).spec.changes(plan) for given in (None, 1, 2)] == [False, False, True]
