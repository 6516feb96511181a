"""A fenced counter, and a web application that uses its client before the server forks."""

import os
import time
from pathlib import Path

import dlocks

locks = dlocks.connect(os.environ["DLOCK_URL"])
lock = locks.lock("counter")
locks.inspect("counter")


def add_one():
    file = Path("counter")
    with lock as held:
        total, fence = map(int, file.read_text().split())
        assert held.token > fence
        time.sleep(0.001)
        file.write_text(f"{total + 1} {held.token}\n")


def application(_environment, respond):
    add_one()
    respond("200 OK", [])
    return [b"added"]
