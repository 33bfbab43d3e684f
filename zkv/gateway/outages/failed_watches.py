"""Keep a WATCH that fails without a write, as it can after a restart, from losing a job of arq.

Other libraries repeat an EXEC whose WATCH has failed. arq concludes that its job exists, and drops it without an error.
No general rule can replace this one, because a node does not say whether a missing key has really been written.
"""

from __future__ import annotations

from zkv.gateway.resp.requests import Request


def proof_of_duplicate(first: Request) -> Request | None:
    """If `first` begins the EXEC with which arq adds a job, return a request that counts the keys of that job."""
    if first[0].lower() != b"psetex" or not first[1].startswith(b"arq:job:"):
        return None
    return [b"exists", first[1], first[1].replace(b":job:", b":result:", 1)]
