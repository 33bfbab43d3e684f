"""The parts of experiments/speed/survey.py.

- `data`: the inputs of each size, the stored data, and the notation for Redis commands.
- `commands`: a case for each command of the gateway.
- `methods`: a case for each method of the Python clients.
- `sides`: times a case on one store through one client.
- `bulk`: the commands that work on all keys, such as `zkv import`. `redis_bulk` does their work on Redis.
"""
