"""Share the sessions and settings of a web application between its processes with `zkv.Map`.

A Map is a `MutableMapping` over the keys with a prefix, and its operations on single keys are atomic. If several
processes call `setdefault` for one key, they all get the same value. If several `pop` a key, only one gets its value. A
value read from a Map is a copy, so use `Client.update` to change it safely. Django and Starlette have ready-made
session backends in `zkv.integrations`.

    python examples/sessions.py
"""

from __future__ import annotations

import secrets
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

from zkv import Client, LocalCluster, Map

PROCESSES = 3


def web_process(manager: str) -> tuple[str, int]:
    """Return the shared cookie secret, and the number of vouchers that this process redeemed."""
    with Client(manager) as kv:
        settings, vouchers = Map(kv, "app:setting:"), Map(kv, "app:voucher:")
        secret = settings.setdefault("secret", secrets.token_hex(16))  # the first process sets it
        won = sum(vouchers.pop(f"{number}", None) is not None for number in range(20))
        return secret, won


def main() -> None:
    with LocalCluster(nodes=3, replicas=2) as cluster, cluster.client() as kv:
        sessions = Map(kv, "app:session:")
        sessions["s1"] = {"user": "ada", "cart": ["lamp"]}
        sessions.update(s2={"user": "bob", "cart": []}, s3={"user": "eve", "cart": []})
        kv.update("app:session:s1", lambda session: {**session, "cart": [*session["cart"], "book"]})
        print("ada's cart:", sessions["s1"]["cart"])
        del sessions["s3"]
        print("logged in:", sorted(session["user"] for session in sessions.values()))

        Map(kv, "app:voucher:").update({f"{number}": "10 % off" for number in range(20)})
        with ProcessPoolExecutor(PROCESSES, mp_context=get_context("spawn")) as pool:
            results = list(pool.map(web_process, [kv.manager] * PROCESSES))
        print("secrets in use:", len({secret for secret, _ in results}))
        print("20 vouchers were won", sum(won for _, won in results), "times")


if __name__ == "__main__":
    main()
