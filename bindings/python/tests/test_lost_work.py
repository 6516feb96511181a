"""What the log says when the work of a leader or of a spawned job ends after the loss of its lock."""

import asyncio
import threading

import pytest

import dlocks
from support import PATIENCE, break_lock, eventually

ENDED = "has ended after the loss of its lock"
RAISED = "has raised an exception"


def returns(held):
    held.lost()


def checks(held):
    held.lost()
    held.check()


async def is_cancelled(held):
    await asyncio.sleep(PATIENCE)


async def swallows_its_cancellation(held):
    try:
        await asyncio.sleep(PATIENCE)
    except asyncio.CancelledError:
        return


def fails(held):
    held.lost()
    raise KeyError("of the work")


def reports(caplog):
    return [record for record in caplog.records if "the work under" in record.getMessage()]


def first_report(locks, caplog, kind, work, end):
    """Spawns `work`, and calls `end` with its handle while it runs for the first time."""
    started = threading.Event()

    def once(held):
        if not started.is_set():
            started.set()
            work(held)

    async def once_async(held):
        if not started.is_set():
            started.set()
            await work(held)

    async def main():
        body = once_async if work in (is_cancelled, swallows_its_cancellation) else once
        handle = locks.election("k").spawn("a", body) if kind == "leader" else locks.job("k", once_for="1").spawn(body)
        assert await asyncio.to_thread(started.wait, PATIENCE)
        await asyncio.to_thread(end, handle)
        await asyncio.to_thread(eventually, lambda: reports(caplog))
        await (handle.resign_async() if kind == "leader" else handle.stop_async())

    asyncio.run(main())
    (report,) = reports(caplog)
    return report


@pytest.mark.parametrize("kind", ["leader", "job"])
@pytest.mark.parametrize("work", [returns, checks, is_cancelled, swallows_its_cancellation])
def test_loss_is_reported_with_its_cause_and_without_a_traceback(memory, caplog, kind, work):
    report = first_report(memory, caplog, kind, work, lambda _: break_lock(memory, "k"))
    assert report.levelname == "WARNING"
    assert not report.exc_info
    assert ENDED in report.getMessage()
    assert "broken" in report.getMessage()
    assert "`dlock break`" in report.getMessage()
    assert RAISED not in caplog.text


def test_leader_that_returns_too_late_learns_of_the_limit(memory, caplog):
    report = first_report(memory, caplog, "leader", returns, lambda candidate: candidate.resign(within=0.01))
    assert ENDED in report.getMessage()
    assert "`within`" in report.getMessage()
    assert not report.exc_info


@pytest.mark.parametrize("kind", ["leader", "job"])
def test_exception_after_a_loss_keeps_its_traceback(memory, caplog, kind):
    report = first_report(memory, caplog, kind, fails, lambda _: break_lock(memory, "k"))
    assert RAISED in report.getMessage()
    assert report.exc_info[0] is KeyError


@pytest.mark.parametrize("kind", ["leader", "job"])
def test_loss_of_another_lock_keeps_its_traceback(memory, caplog, kind):
    def uses_a_released_lock(held):
        with memory.lock("other") as other:
            pass
        other.check()

    report = first_report(memory, caplog, kind, uses_a_released_lock, lambda _: None)
    assert RAISED in report.getMessage()
    assert report.exc_info[0] is dlocks.LeaseLost
