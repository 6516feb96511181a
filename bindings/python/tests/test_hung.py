"""A plain function that blocks for ever."""

import queue
import threading
from collections.abc import Callable, Iterator
from subprocess import Popen

import pytest

import dlocks
from dlocks import _hung
from support import PATIENCE, break_lock, eventually


@pytest.fixture
def store() -> str:
    return "local"


@pytest.fixture
def unblock(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    monkeypatch.setattr(_hung, "GRACE", 0.1)
    event = threading.Event()
    yield event
    event.set()


@pytest.mark.parametrize("max_hold", [None, 1])
def test_later_times_run_beside_a_hung_thread(
    memory: dlocks.Locks, unblock: threading.Event, caplog: pytest.LogCaptureFixture, max_hold: int | None
) -> None:
    threads = []

    def hang_once(_: dlocks.Held) -> None:
        threads.append(threading.current_thread())
        if len(threads) == 1:
            unblock.wait(2 * PATIENCE)

    job = memory.job(memory.lock("k", ttl=3, max_hold=max_hold), schedule="* * * * * *")
    spawned = job.spawn(hang_once)
    eventually(lambda: threads)
    if not max_hold:
        break_lock(memory, "k")
    eventually(lambda: job.history().last_success)
    spawned.stop()
    assert threads[0].is_alive()
    assert "further runs get new threads" in caplog.text
    runs = job.history().runs
    assert any(run.state == "failed" for run in runs)
    unblock.set()
    threads[0].join(PATIENCE)
    assert job.history().runs == runs


def test_replica_with_too_many_hung_threads_waits_until_one_ends(
    memory: dlocks.Locks, unblock: threading.Event, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_hung, "MOST_THREADS", 2)
    starts = queue.Queue()
    job = memory.job(memory.lock("k", max_hold=0.5), schedule="* * * * * *")
    spawned = job.spawn(lambda held: starts.put(held) or unblock.wait(2 * PATIENCE))
    eventually(lambda: "2 threads hang" in caplog.text)
    # The lock is free for other replicas.
    memory.job("k", wait_at_most=PATIENCE).run(repr)
    assert starts.qsize() == 2
    unblock.set()
    eventually(lambda: starts.qsize() > 2)
    spawned.stop()


@pytest.mark.parametrize("most_threads", [1, 16])
def test_hung_thread_does_not_keep_the_program_alive(python: Callable[[str], Popen[str]], most_threads: int) -> None:
    process = python(f"""
        dlocks._hung.GRACE = 0.1
        dlocks._hung.MOST_THREADS = {most_threads}
        started = threading.Event()
        locks.job(locks.lock("k", max_hold=1), once_for="1").spawn(lambda _: started.set() or time.sleep(1000))
        started.wait()
    """)
    _, errors = process.communicate(timeout=PATIENCE)
    assert process.returncode == 0
    assert "only a restart ends a hung thread" in errors
