"""What each kind of call does while the store is down, as the table in docs/reference/outages.md says."""

import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from subprocess import DEVNULL
from threading import Event

import pytest
import redis

import dlocks
from support import PATIENCE, Start, eventually, example, is_unused, program


def lock(locks: dlocks.Locks, key: str, limit: int | None) -> bool:
    with locks.lock(key, wait_at_most=limit):
        return True


def job(locks: dlocks.Locks, key: str, limit: int | None, *, wait: bool = True) -> bool:
    return locks.job(key, once_for="1", wait=wait, wait_at_most=limit).run(lambda _: True).value


def spawn(locks: dlocks.Locks, key: str) -> bool:
    has_run = Event()
    locks.job(key, once_for="1").spawn(lambda _: has_run.set())
    return has_run.wait(PATIENCE)


def campaign(locks: dlocks.Locks, key: str) -> bool:
    with locks.election(key).campaign("here"):
        return True


# Each call has the parameters of its URL.
Calls = dict[str, tuple[str, Callable[[dlocks.Locks, str], bool]]]
FAILS: Calls = {
    "lock": ("", lambda *call: lock(*call, None)),
    "lock with a limit": ("", lambda *call: lock(*call, PATIENCE)),
    "try_acquire": ("", lambda locks, key: bool(locks.lock(key).try_acquire())),
    "job without wait": ("", lambda *call: job(*call, None, wait=False)),
    # This call lasts the longest, so it also makes the outage long enough for the others to give up.
    "job beyond outage": ("&outage=5s", lambda *call: job(*call, None)),
}
RUNS: Calls = {
    "lock through outages": ("&wait_through_outages=true", lambda *call: lock(*call, PATIENCE)),
    "job": ("", lambda *call: job(*call, None)),
    "job with a limit": ("", lambda *call: job(*call, PATIENCE)),
    "spawn": ("", spawn),
    "campaign": ("", campaign),
}


class Server:
    """A Redis that keeps its data through a restart, and its clients."""

    def __init__(self, start: Start) -> None:
        self._start = start
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._port = listener.getsockname()[1]
        self.clients = ExitStack()
        self.start()

    def start(self) -> None:
        options = f"--bind 127.0.0.1 --port {self._port} --appendonly yes --appendfsync always"
        self._process = self._start(program("redis-server"), *options.split(), stdout=DEVNULL)
        eventually(self._answers)

    def _answers(self) -> bool:
        try:
            with redis.Redis(host="127.0.0.1", port=self._port) as client:
                return client.ping()
        except redis.ConnectionError:
            return False

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def connect(self, parameters: str = "") -> dlocks.Locks:
        # The pause after a start would take the whole timeout.
        url = f"redis://127.0.0.1:{self._port}?op_timeout=2s&allow_two_holders=restart{parameters}"
        return self.clients.enter_context(dlocks.connect(url))


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(30) as pool:
        yield pool


@pytest.fixture
def server(start: Start, pool: ThreadPoolExecutor) -> Iterator[Server]:
    """Closes its clients before the pool waits for their calls."""
    server = Server(start)
    with server.clients:
        yield server


def test_call_that_begins_in_an_outage_fails_or_outlasts_it(server: Server, pool: ThreadPoolExecutor) -> None:
    clients = {
        (name, is_connected): server.connect(parameters)
        for name, (parameters, _) in (FAILS | RUNS).items()
        for is_connected in (True, False)
    }
    for (name, is_connected), locks in clients.items():
        if is_connected:
            locks.inspect(name)
    server.kill()
    calls = {case: pool.submit((FAILS | RUNS)[case[0]][1], locks, str(case)) for case, locks in clients.items()}
    for case in [case for case in calls if case[0] in FAILS]:
        with pytest.raises(dlocks.Unavailable):
            calls.pop(case).result(PATIENCE / 5)
    assert [case for case, call in calls.items() if call.done()] == []
    server.start()
    assert {case: call.result(PATIENCE) for case, call in calls.items()} == dict.fromkeys(calls, True)


@pytest.mark.parametrize("seconds", [5, pytest.param(15, marks=pytest.mark.full)])
def test_celery_task_of_the_manual_outlasts_an_outage(server: Server, pool: ThreadPoolExecutor, seconds: int) -> None:
    done: list[str] = []
    manual = {"__name__": "manual", "locks": server.connect("&outage=2s"), "print": done.append}
    exec(example("@app.task"), manual)
    server.kill()
    task = pool.submit(manual["send_invoices"].apply)
    time.sleep(seconds)
    server.start()
    task.result(PATIENCE).get()
    assert done == ["sending the invoices"]


def test_waiters_and_holders_keep_trying_in_an_outage(server: Server, pool: ThreadPoolExecutor) -> None:
    locks = server.connect()
    kept = locks.lock("kept", ttl=3600).acquire()
    released = locks.lock("released", ttl=3600).acquire()
    expiring = locks.lock("expiring", ttl=4).acquire()
    impatient = pool.submit(lock, server.connect("&outage=4s"), "kept", None)
    patient = [
        pool.submit(lock, server.connect(), "kept", None),
        pool.submit(lock, server.connect("&outage=1s"), "kept", PATIENCE),
    ]
    eventually(lambda: len(locks.inspect("kept").waiters) == 3)

    report = locks.job("report", once_for="1", ttl=4)
    ran = pool.submit(report.run, lambda _: server.kill())
    assert ran.result(PATIENCE) == dlocks.Ran(None)
    with pytest.raises(dlocks.Unavailable):
        released.release()
    with pytest.raises(dlocks.Unavailable):
        impatient.result(PATIENCE / 5)
    assert expiring.lost(PATIENCE) == "expired"

    server.start()
    kept.release()
    assert [call.result(PATIENCE) for call in patient] == [True, True]
    eventually(lambda: is_unused(locks, "released"))
    eventually(lambda: report.history().last_success)


def test_at_least_is_stored_until_the_lease_ends(server: Server, pool: ThreadPoolExecutor) -> None:
    locks = server.connect()
    guards = [locks.lock(f"{ttl} s", ttl=ttl, at_least=3600).acquire() for ttl in (6, 3600)]
    server.kill()
    expiring, lasting = (pool.submit(guard.release) for guard in guards)
    with pytest.raises(dlocks.Error):
        expiring.result(PATIENCE / 5)
    assert not lasting.done()

    server.start()
    lasting.result(PATIENCE)
    assert locks.inspect("3600 s").holders[0].label.startswith("[finished]")
