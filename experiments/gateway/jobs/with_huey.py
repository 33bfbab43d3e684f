"""A job of huey. As a program, this module is the producer."""

from huey import RedisHuey

from experiments.gateway.jobs.common import URL, note, produce

huey = RedisHuey(url=URL)
job = huey.task()(note)

if __name__ == "__main__":
    produce(lambda number: job("ran", number))
