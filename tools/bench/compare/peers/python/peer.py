"""Lets dlock-bench measure the locks of Python clients. Usage: `peer.py NAME URL`.

The protocol is described in support/bench/src/protocol.rs.
"""

import json
import sys
import threading
import time


def redis_py(url):
    """All threads share a client with a connection pool, as its documentation recommends. Waiters poll every 0.1 s (the default)."""
    import redis

    client = redis.Redis.from_url(url)

    def acquire(key):
        lock = client.lock(key, timeout=30)
        if not lock.acquire():
            raise RuntimeError("the lock was not acquired")
        return lock.release

    return acquire


def python_redis_lock(url):
    """Waiters use BLPOP on a second key."""
    import redis
    import redis_lock

    client = redis.Redis.from_url(url)

    def acquire(key):
        lock = redis_lock.Lock(client, key, expire=30)
        if not lock.acquire():
            raise RuntimeError("the lock was not acquired")
        return lock.release

    return acquire


def kazoo(url):
    """All threads share one session."""
    from kazoo.client import KazooClient

    client = KazooClient(hosts=url.split("://")[1].split("/")[0])
    client.start()

    def acquire(key):
        lock = client.Lock("/kazoo-" + key, "peer")
        if not lock.acquire():
            raise RuntimeError("the lock was not acquired")
        return lock.release

    return acquire


def run_workload(acquire, request):
    """Runs the threads of one round and returns their samples."""
    workload = request["workload"]
    work = workload["work_us"] / 1e6
    samples, errors = [], []

    def run_task(task):
        key = request["key"] if workload["keys"] == "one" else f"{request['key']}-{task}"
        try:
            time.sleep(max(0, request["from"] - time.monotonic_ns()) / 1e9)
            requested = time.monotonic_ns()
            while requested < request["until"]:
                release = acquire(key)
                acquired = time.monotonic_ns()
                if work:
                    time.sleep(work)
                release_started = time.monotonic_ns()
                release()
                released = time.monotonic_ns()
                samples.append((task, requested, acquired, release_started, released))
                requested = released
        except Exception as error:
            errors.append(f"{type(error).__name__}: {error}")

    threads = [threading.Thread(target=run_task, args=(task,), daemon=True) for task in range(workload["tasks"])]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return {"error": errors[0]} if errors else {"turns": samples}


def main():
    name, url = sys.argv[1:]
    acquire = {"redis-py": redis_py, "python-redis-lock": python_redis_lock, "kazoo": kazoo}[name](url)
    print("{}", flush=True)
    for line in sys.stdin:
        request = json.loads(line)
        if request["do"] == "turns":
            response = run_workload(acquire, request)
        else:
            response = {"error": f"{name} does not support {request['do']!r}"}
        print(json.dumps(response), flush=True)


main()
