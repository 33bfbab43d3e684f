"""A scheduler of APScheduler 3. It runs the jobs in a thread of the program that adds them."""

import time

from apscheduler.jobstores.redis import RedisJobStore
from apscheduler.schedulers.background import BackgroundScheduler

from experiments.gateway.jobs.common import ADDRESS, PAUSE_S, note, produce

if __name__ == "__main__":
    scheduler = BackgroundScheduler(jobstores={"default": RedisJobStore(**ADDRESS)}, timezone="UTC")
    scheduler.start()
    # By default, a job that is a second late is skipped, which would look like a loss.
    produce(lambda number: scheduler.add_job(note, args=("ran", number), misfire_grace_time=None))
    while scheduler.get_jobs():
        time.sleep(PAUSE_S)
    scheduler.shutdown()
