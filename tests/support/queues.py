"""Fills work queues for the tests of the commands and the web page."""


def jobs_in_each_state(kv, name, prefix=""):
    """Give a queue one job in each state, whose value is the prefix and the state. Return the id for each state."""
    jobs = kv.queue(name, hide_s=3600, tries=1)
    ids = {state: jobs.put(prefix + state) for state in ("dead", "taken", "ready")}
    jobs.release(jobs.take_many(2, 0)[0])
    return ids | {"delayed": jobs.put(prefix + "delayed", delay_s=3600)}
