"""An application that uses zkv's client and a Redis client. It runs in a container of its own.

`write` stores the numbers from 0 on with each client, and prints those that were acknowledged. It repeats only a write
that has failed, and prints `failed:CLIENT` for it. `read CLIENT COUNT` prints the numbers below COUNT that are missing.
"""

import itertools
import os
import sys
import threading
import time
from pathlib import Path

import redis

import zkv

secret_file = os.environ["ZKV_SECRET_FILE"]


class PasswordFile(redis.CredentialProvider):
    def get_credentials(self):
        return (Path(secret_file).read_text().strip(),)


native = zkv.Client()
gateway = redis.Redis(
    os.environ["GATEWAY"], credential_provider=PasswordFile(), decode_responses=True, socket_timeout=60
)


def write(name, put):
    for number in itertools.count():
        for attempt in itertools.count():
            time.sleep(0.02)
            try:
                put(f"key:{number}", str(number))
                break
            except (zkv.ZkvError, redis.RedisError) as error:
                if attempt == 0:
                    os.write(1, f"failed:{name}\n".encode())
                    os.write(2, f"\n{time.strftime('%X')} {name}: {error!r}".encode())
        os.write(1, f"{name} {number}\n".encode())


def read(mget, count):
    values = mget([f"key:{number}" for number in range(count)])
    print([number for number in range(count) if values[number] != str(number)])


if sys.argv[1] == "write":
    threading.Thread(target=write, args=("redis", gateway.set), daemon=True).start()
    write("zkv", native.put)
else:
    read({"zkv": native.mget, "redis": gateway.mget}[sys.argv[2]], int(sys.argv[3]))
