"""Follows the guide on replacing a lock, beside the real old clients. The tests of dlock-kube do that for client-go."""

import fcntl
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import redis

import dlocks
from old_locks import OldClients, OldLock
from support import PATIENCE, PROGRAMS, ROOT, Start, eventually, example, finish, states

GUIDE = "".join((ROOT / "docs" / page).read_text() for page in ["guides/replace-your-lock.md", "reference/rollouts.md"])
# The old client's code, dlock's URL and dlock's key, by the name of the old client.
PAIRS = {name: rest for name, *rest in re.findall(r"^\| ([\w-]+): `(.+)` \| `(.+)` \| `(.+)` \|$", GUIDE, re.MULTILINE)}
SERVERS = {
    "redis-py": "redis",
    "django-redis": "redis",
    "Curator": "zk",
    "kazoo": "zk",
    "etcd": "etcd",
    "Consul": "consul",
    "advisory": "postgres",
}
Connect = Callable[[str, str], OldLock]


def cases(*names: str) -> list[object]:
    return [pytest.param(name, marks=[] if SERVERS[name] == "redis" else [pytest.mark.full]) for name in names]


@pytest.fixture
def connect_old(server_url: Callable[[str], str], start: Start, tmp_path: Path) -> Iterator[Connect]:
    def connect(name: str, code: str) -> OldLock:
        host = urlsplit(server_url(SERVERS[name])).netloc.split("@")[-1]
        return getattr(OldClients(host, start, tmp_path, cleanup), name.lower().replace("-", "_"))(code)

    with ExitStack() as cleanup:
        yield connect


def test_each_pair_of_the_guide_is_tested() -> None:
    rows = re.findall(r"^\| ([\w-]+):", GUIDE, re.MULTILINE)
    assert {*rows} - {"client-go"} == {*PAIRS} == {*SERVERS} - {"advisory"}


@pytest.mark.parametrize("name", cases(*PAIRS))
def test_pair_excludes_in_both_orders(connect_old: Connect, server_url: Callable[[str], str], name: str) -> None:
    code, url, key = PAIRS[name]
    old_lock = connect_old(name, code)
    has_entered = threading.Event()

    def enter_old_lock() -> None:
        with old_lock():
            has_entered.set()

    with dlocks.connect(url.replace("host", urlsplit(server_url(SERVERS[name])).netloc), op_timeout=30) as locks:
        with old_lock():
            assert locks.lock(key).try_acquire() is None
        with ThreadPoolExecutor() as pool:
            with locks.lock(key):
                waiter = pool.submit(enter_old_lock)
                assert not has_entered.wait(1)
            waiter.result(PATIENCE)


@pytest.mark.parametrize("store", ["redis", pytest.param("postgres", marks=pytest.mark.full)])
@pytest.mark.parametrize("name", cases("redis-py", "advisory", "Curator"))
def test_counter_is_exact_through_both_rollouts_and_back(
    connect_old: Connect, url: str, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    code = {"redis-py": 'r.lock("order", sleep=0.002)', "advisory": "SELECT pg_advisory_xact_lock(42)"}
    monkeypatch.setenv("DLOCK_URL", url)
    versions = ["old"] * 3
    turns: Counter[tuple[int, str]] = Counter()
    total = 0

    def add_one(*_: object) -> None:
        nonlocal total
        before = total
        time.sleep(0.003)
        total = before + 1

    def serve(replica: int, old_lock: OldLock) -> None:
        guide = {"print": add_one}
        exec(example("def book(old_lock"), guide)
        with guide["locks"] as locks:
            while version := versions[replica]:
                if version == "both":
                    guide["book"](old_lock())
                else:
                    with old_lock() if version == "old" else locks.lock("order"):
                        add_one()
                turns[replica, version] += 1
                # redis-py has no queue, so a replica that never pauses would starve the others.
                time.sleep(0.002)

    def wait_until_each_has_worked() -> None:
        goals = {(replica, version): turns[replica, version] + 5 for replica, version in enumerate(versions)}
        eventually(lambda: any(one.done() for one in replicas) or all(turns[one] >= goals[one] for one in goals))

    old_locks = [connect_old(name, code.get(name) or PAIRS[name][0]) for _ in versions]
    with ThreadPoolExecutor(len(versions)) as pool:
        replicas = [pool.submit(serve, *replica) for replica in enumerate(old_locks)]
        try:
            for version in ["both", "new", "both", "old"]:
                for replica in range(len(versions)):
                    versions[replica] = version
                    wait_until_each_has_worked()
        finally:
            versions[:] = [""] * len(versions)
    assert [replica.result() for replica in replicas] == [None] * len(versions)
    assert total == turns.total()


@pytest.mark.parametrize("store", ["local", pytest.param("postgres", marks=pytest.mark.full)])
def test_counter_is_exact_through_both_rollouts_from_flock(start: Start, tmp_path: Path) -> None:
    ((new, old),) = re.findall(r"^(dlock run order --) (flock \S+) ./book$", GUIDE, re.MULTILINE)
    both = f"{new} {old} ./book"
    (tmp_path / "sum").write_text("0\n")
    (tmp_path / "book").write_text("#!/bin/sh\nread sum <sum; sleep 0.02; echo $((sum + 1)) >sum\n")
    (tmp_path / "book").chmod(0o755)
    for rollout in ([f"{old} ./book", both], [both, f"{new} ./book"]):
        loops = [f"PATH={PROGRAMS}:$PATH; for _ in 1 2 3 4 5; do {line}; done" for line in rollout]
        for replica in [start("sh", "-ec", loop) for loop in loops]:
            replica.communicate(timeout=PATIENCE)
            assert replica.returncode == 0
    assert (tmp_path / "sum").read_text() == "20\n"


@pytest.mark.parametrize("store", ["local"])
@pytest.mark.parametrize(("is_busy", "output"), [(True, ""), (False, "sent")])
def test_job_of_the_guide_leaves_a_run_to_the_holder_of_the_old_lock(
    start: Start, locks: dlocks.Locks, tmp_path: Path, is_busy: bool, output: str
) -> None:
    (line,) = re.findall(r"^dlock run --once-per .*", GUIDE, re.MULTILINE)
    (tmp_path / "report").write_text("#!/bin/sh\necho sent\n")
    (tmp_path / "report").chmod(0o755)
    with (tmp_path / "report.lock").open("w") as old_lock:
        if is_busy:
            fcntl.flock(old_lock, fcntl.LOCK_EX)
        assert finish(start("sh", "-c", f"PATH={PROGRAMS}:$PATH; {line}")) == output
    assert states(locks.job("report")) == ["succeeded"]


def test_trial_of_the_guide_shows_whether_a_pair_excludes(
    connect_old: Connect, server_url: Callable[[str], str], start: Start
) -> None:
    (trial,) = re.findall(r"^dlock (run --try .*?) +#", GUIDE, re.MULTILINE)
    url = f"redis://{urlsplit(server_url('redis')).netloc}/0"
    with connect_old("redis-py", PAIRS["redis-py"][0])():
        for parameters, status in [("", 75), ("?prefix=locks", 0)]:
            assert start("env", f"DLOCK_URL={url}{parameters}", PROGRAMS / "dlock", *trial.split()).wait() == status


def test_lock_of_redisson_is_named_and_kept(server_url: Callable[[str], str]) -> None:
    url = f"redis://{urlsplit(server_url('redis')).netloc}/0"
    with redis.Redis.from_url(url) as client, dlocks.connect(url) as locks:
        client.hset("redisson-lock", "7d1c5e0a-client:1", "1")
        with pytest.raises(dlocks.Corrupt, match=r"Redisson.*hold both locks"):
            locks.lock("redisson-lock").acquire()
        assert client.delete("redisson-lock") == 1
