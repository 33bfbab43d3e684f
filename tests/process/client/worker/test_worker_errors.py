"""The errors and warnings of `zkv worker` name the real cause."""

import pytest

pytestmark = pytest.mark.process
CLUSTER_NODES = 1


def test_failed_import_shows_its_traceback_and_does_not_blame_memory(work, tmp_path):
    (tmp_path / "tasks.py").write_text("import configuration\nURL = configuration.load()\n")
    (tmp_path / "configuration.py").write_text("def load():\n    return {}['url']\n")
    log = work("tasks:run --queue q --log-level debug").finish(2)
    assert 'configuration.py", line 2' in log
    assert "memory" not in log.replace(str(tmp_path), "")


@pytest.mark.slow
def test_crash_during_the_import_names_the_statement(work, tmp_path):
    (tmp_path / "tasks.py").write_text("import ctypes\nctypes.string_at(0)\n")
    log = work("tasks:run --queue q").finish(3)
    assert f"SIGSEGV ({tmp_path}/tasks.py, line 2)" in log


def test_job_that_closes_the_socket_of_its_process_does_not_blame_memory(kv, work, tmp_path):
    module = "import os, time\ndef run(job):\n    os.closerange(3, 99)\n    time.sleep(600)\n"
    (tmp_path / "tasks.py").write_text(module)
    kv.queue("q").put(1, id="one")
    work("tasks:run --queue q --tries 1 --burst").finish()
    error = kv.queue("q").get("one").error
    assert error.type == "ProcessDied"
    assert "memory" not in error.message


def test_client_of_another_namespace_points_to_the_option(work, tmp_path):
    (tmp_path / "tasks.py").write_text("from zkv import Client\nkv = Client(namespace='shop')\n")
    assert "--namespace" in work("tasks:run --queue q --namespace blog").finish(2)


def test_burst_names_the_namespace_that_has_the_jobs(cluster, kv, work):
    with cluster.client(namespace="shop") as shop:
        shop.queue("mail").put(1)
        assert "--namespace shop" in work("jobs:mark --queue mail --burst").finish()
        log = work("jobs:mark --queue mail --burst --namespace shop").finish()
        assert "in the namespace 'shop'" in log
        assert "--namespace" not in log
        assert shop.get("done:1") == 1


def test_worker_of_a_group_names_the_namespace_that_has_its_entries(cluster, kv, work):
    kv.stream("orders").group("billing").counts()
    kv.stream("orders").add(1)
    log = work("jobs:mark --stream orders --group billing --namespace shop --burst").finish()
    assert "without a namespace" in log
