"""Load many records in batches and count them by kind, while a node is killed.

A pipeline sends one message to each node and waits for all replies together. It is not a transaction, but each
operation takes effect at most once, however often the client resends it. The counts are therefore exact. If a call
times out, `outcome_unknown` says whether an operation may have been applied: a put can then be repeated, but an
increment cannot.

    python examples/batch_loader.py
"""

from __future__ import annotations

from collections import Counter

from zkv import LocalCluster

KINDS = ("tree", "bird", "fish")
RECORDS = [{"id": number, "kind": KINDS[number % 3]} for number in range(6_000)]
BATCH = 500


def main() -> None:
    with LocalCluster(nodes=4, replicas=2) as cluster, cluster.client() as kv:
        for start in range(0, len(RECORDS), BATCH):
            if start == len(RECORDS) // 2:
                cluster.kill(kv.locate("count:bird"))
                print("killed the primary of a counter halfway through the load")
            with kv.pipeline(timeout_s=30) as pipeline:
                for record in RECORDS[start : start + BATCH]:
                    pipeline.put(f"record:{record['id']}", record)
                    pipeline.incr(f"count:{record['kind']}")

        found = kv.mget([f"record:{record['id']}" for record in RECORDS])
        print("all records are there:", found == RECORDS)
        counts = {kind: kv.get(f"count:{kind}") for kind in KINDS}
        print("the counts are right:", counts == Counter(record["kind"] for record in RECORDS))


if __name__ == "__main__":
    main()
