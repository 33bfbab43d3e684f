"""Print the health of the process that reports to ZKV_HEALTH_FILE, and exit with status 0 only if it is healthy.

An engine runs this file every few seconds, with `python -I -S`. It therefore imports neither zkv nor `typing`.
"""

import os
import sys
import time

HEALTH_FILE_ENV = "ZKV_HEALTH_FILE"
HEALTHY = "healthy"
SILENT = "no recent report"
SILENCE_S = 10
"""A process whose last report is older than this is unhealthy."""


def read_health(path: str) -> str:
    """Return `HEALTHY`, or the reason why the process is not. The reason starts with `SILENT` if it has given none."""
    try:
        with open(path, "rb") as file:
            written_s = os.fstat(file.fileno()).st_mtime
            report = file.read().decode(errors="replace").strip()
    except OSError as error:
        return f"{SILENT}: cannot read {HEALTH_FILE_ENV} ({path!r}): {error.strerror}"
    age_s = abs(time.time() - written_s)  # the clock may have been set back since
    if age_s > SILENCE_S or not report:
        return f"{SILENT}: the last one, {age_s:.0f} s ago, was {report!r}"
    return report


def main() -> int:
    health = read_health(os.environ.get(HEALTH_FILE_ENV, ""))
    print(health)
    return 0 if health == HEALTHY else 1


if __name__ == "__main__":
    sys.exit(main())
