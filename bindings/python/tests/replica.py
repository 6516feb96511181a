"""A service whose job runs until the file `may-finish` exists. The end of its input or SIGTERM stops it."""

import os
import signal
import sys
from pathlib import Path

import dlocks


def send_report(held: dlocks.Held) -> None:
    Path(f"began-{os.getpid()}").touch()
    while not Path("may-finish").exists():
        if held.stopping(0.02):
            raise InterruptedError
    Path(f"finished-{os.getpid()}").touch()


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
locks = dlocks.connect(os.environ["DLOCK_URL"])
job = locks.job("report", schedule=sys.argv[1], time_zone="UTC").spawn(send_report)
print("spawned")
sys.stdin.read()
job.stop()
