"""Compares dlocks with redis-py's `Lock` and python-redis-lock, on the Redis server that `DLOCK_URL` names."""

import multiprocessing
import os
import statistics
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from ctypes import c_long
from functools import partial

import redis
import redis_lock

import dlocks

NewLock = Callable[[], AbstractContextManager[object]]

ROUNDS = 5
PAIRS = 3000
PROCESSES = 16
SECONDS = 1.5


def pair_micros(new_lock: NewLock, clock: Callable[[], float] = time.perf_counter) -> float:
    """Returns the mean time to create, acquire and release a free lock."""
    start = clock()
    for _ in range(PAIRS):
        with new_lock():
            pass
    return (clock() - start) / PAIRS * 1e6


def pair_cpu_micros(new_lock: NewLock) -> float:
    """Like `pair_micros`, but returns the CPU time of all threads."""
    return pair_micros(new_lock, time.process_time)


def hand_overs_per_second(new_lock: NewLock) -> float:
    """Counts how often a busy lock passes to another process."""
    forking = multiprocessing.get_context("fork")
    connected = forking.Barrier(PROCESSES)
    holder = forking.RawValue(c_long)
    hand_overs = forking.RawValue(c_long)

    def compete() -> None:
        with new_lock():
            pass
        connected.wait()
        end = time.monotonic() + SECONDS
        while time.monotonic() < end:
            with new_lock():
                hand_overs.value += holder.value != os.getpid()
                holder.value = os.getpid()

    workers = [forking.Process(target=compete) for _ in range(PROCESSES)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
        if worker.exitcode:
            raise SystemExit("a worker has failed")
    return hand_overs.value / SECONDS


def main() -> None:
    """Lets the libraries take turns, and prints the median and the range of each figure and of the ratios."""
    url = os.environ["DLOCK_URL"]
    server = redis.Redis.from_url(url)
    libraries: dict[str, NewLock] = {
        "dlocks": partial(dlocks.connect(url).lock, "bench/dlocks", ttl=30),
        "redis-py": partial(server.lock, "bench/redis-py", timeout=30),
        "python-redis-lock": partial(redis_lock.Lock, server, "bench/python-redis-lock", expire=30),
    }
    rivals: dict[Callable[[NewLock], float], str] = {
        pair_micros: "redis-py",
        pair_cpu_micros: "redis-py",
        hand_overs_per_second: "python-redis-lock",
    }
    for measure, rival in rivals.items():
        rounds = [{name: measure(new_lock) for name, new_lock in libraries.items()} for _ in range(ROUNDS)]
        for name in libraries:
            figures = [one[name] for one in rounds]
            spread = f"{min(figures):.0f} to {max(figures):.0f}"
            print(f"{measure.__name__:22} {name:18} {statistics.median(figures):6.0f}  ({spread})")
        ratios = [one["dlocks"] / one[rival] for one in rounds]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"{measure.__name__:22} dlocks / {rival}: {statistics.median(ratios):.2f}  ({spread})")


if __name__ == "__main__":
    main()
