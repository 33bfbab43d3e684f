"""Transfer money between accounts from four processes, and audit the total while a node is killed.

Each transfer is a transaction: it changes both accounts and adds an entry to a statement at one moment, or does
nothing. An audit is a transaction too, so it never sees money that has left one account and not yet reached the other.

    python examples/bank.py
"""

from __future__ import annotations

import random
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

from zkv import Client, LocalCluster, Transaction

ACCOUNTS = [f"account:{number}" for number in range(20)]
PROCESSES = 4
TRANSFERS = 50


def transfer(tx: Transaction, source: str, target: str, amount: int) -> bool:
    """Move `amount` if the source has that much. This may run several times, so it has no effects outside `tx`."""
    if tx.get(source) < amount:
        return False
    tx.incr(source, -amount)
    tx.incr(target, amount)
    tx.put((source, tx.incr((source, "statements"))), {"to": target, "amount": amount})
    return True


def teller(manager: str) -> int:
    """Attempt `TRANSFERS` random transfers and return how many were made."""
    with Client(manager, timeout_s=30) as kv:
        pairs = (random.sample(ACCOUNTS, 2) for _ in range(TRANSFERS))
        return sum(kv.transact(transfer, source, target, random.randint(1, 60)) for source, target in pairs)


def main() -> None:
    with LocalCluster(nodes=3, replicas=2) as cluster, cluster.client(timeout_s=30) as kv:
        kv.mput(dict.fromkeys(ACCOUNTS, 100), atomic=True)
        with ProcessPoolExecutor(PROCESSES, mp_context=get_context("spawn")) as pool:
            tellers = [pool.submit(teller, kv.manager) for _ in range(PROCESSES)]
            while not kv.count(()):  # only statements have tuple keys, so this waits for the first transfer
                time.sleep(0.01)
            cluster.kill(kv.locate(ACCOUNTS[0]))
            totals = {sum(kv.mget(ACCOUNTS, atomic=True))}
            while not all(future.done() for future in tellers):
                totals.add(sum(kv.mget(ACCOUNTS, atomic=True)))
                time.sleep(0.1)
            made = sum(future.result() for future in tellers)

        print("totals that the audits saw:", *totals)
        statements = sum(len(kv.range((account,), start=1)) for account in ACCOUNTS)
        print("every transfer is on one statement:", statements == made)
        for entry in kv.range((ACCOUNTS[0],), start=1, reverse=True, limit=3):
            print(entry.key, entry.value)


if __name__ == "__main__":
    main()
