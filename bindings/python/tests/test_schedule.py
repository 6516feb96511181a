"""Jobs with `schedule`: their times, their deployments, and how an operator steers them."""

import asyncio
import queue
import signal
import sys
import threading
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from subprocess import Popen

import pytest

import dlocks
from support import PATIENCE, PROGRAMS, Start, eventually, finish, states

EACH_SECOND = "* * * * * *"
NEW_YEAR = "0 0 1 1 *"
DECADE = timedelta(days=3650)


def test_new_job_waits_for_its_first_time(memory: dlocks.Locks) -> None:
    in_half_a_day = (datetime.now(UTC) + timedelta(hours=12)).replace(minute=0, second=0, microsecond=0)
    job = memory.job("k", schedule=f"0 {in_half_a_day.hour} * * *", time_zone="UTC")
    spawned = job.spawn(repr)
    assert eventually(lambda: job.history().next_at) == in_half_a_day
    spawned.stop()
    history = job.history()
    assert (history.runs, history.missed_at, history.pause) == ((), None, None)


@pytest.mark.each_store
def test_replicas_run_each_time_once(url: str) -> None:
    times = []
    began = datetime.now(UTC)
    with dlocks.connect(url) as first, dlocks.connect(url) as second:
        jobs = [
            locks.job("k", schedule=EACH_SECOND).spawn(lambda held: times.append(held.scheduled_at))
            for locks in (first, second)
        ]
        eventually(lambda: len(times) >= 3)
        for job in jobs:
            job.stop()
    assert began <= times[0]
    assert times == sorted(set(times))


def test_run_that_quits_at_stop_is_taken_over(url: str, caplog: pytest.LogCaptureFixture) -> None:
    runners = queue.Queue()

    def quit_early(held: dlocks.Held) -> None:
        runners.put((held.is_stopping, held.stopping(0)))
        assert held.stopping()
        assert held.is_stopping
        assert held.is_valid
        raise InterruptedError

    with dlocks.connect(url) as locks:
        job = locks.job("k", once_per=DECADE)
        # A failure would give the period up after three runs.
        for _ in range(4):
            spawned = job.spawn(quit_early)
            assert runners.get(timeout=PATIENCE) == (False, False)
            spawned.stop()
        job.spawn(repr)
        eventually(lambda: job.history().last_success)
        assert states(job) == ["cancelled"] * 4 + ["succeeded"]
    assert "Traceback" not in caplog.text


def test_async_work_sees_the_stop_and_its_return_is_an_interruption(memory: dlocks.Locks) -> None:
    job = memory.job("k", once_for="1")

    async def main() -> None:
        begun = asyncio.Event()

        async def work(held: dlocks.Held) -> None:
            begun.set()
            assert await held.stopping_async()

        spawned = job.spawn(work)
        await begun.wait()
        await spawned.stop_async()

    asyncio.run(main())
    assert states(job) == ["cancelled"]


def test_paused_job_raises_until_it_is_resumed(memory: dlocks.Locks) -> None:
    job = memory.job("k", once_for="1")
    with pytest.raises(dlocks.InvalidKey):
        job.pause()
    memory.job("k", once_for="0").run(repr)
    until = (datetime.now(UTC) + timedelta(days=1)).replace(microsecond=0)
    job.pause("the mail server is down", until=until)
    pause = job.history().pause
    assert (pause.reason, pause.until) == ("the mail server is down", until)
    assert pause.since < until
    assert " pid " in pause.by
    for call in (lambda: job.run(repr), job(lambda: "sent")):
        with pytest.raises(dlocks.Paused):
            call()
    assert [job.resume(), asyncio.run(job.resume_async())] == [True, False]
    assert job.run(lambda _: "sent") == dlocks.Ran("sent")


@pytest.mark.parametrize("until", [5, "tomorrow", datetime(2100, 1, 1), datetime.min.replace(tzinfo=UTC)])
def test_wrong_end_of_a_pause_is_named(memory: dlocks.Locks, until: object) -> None:
    with pytest.raises((TypeError, ValueError), match="until"):
        memory.job("k").pause(until=until)


def test_spawned_job_waits_for_the_end_of_its_pause(memory: dlocks.Locks, caplog: pytest.LogCaptureFixture) -> None:
    job = memory.job("steered", schedule=EACH_SECOND)
    job.run(repr)
    asyncio.run(job.pause_async())
    times = []
    job.spawn(lambda held: times.append(held.scheduled_at))
    eventually(lambda: caplog.text.count("the job is paused key=steered") >= 2)
    assert times == []
    still_paused = datetime.now(UTC)
    assert job.resume()
    assert eventually(lambda: times)[0] >= still_paused


def test_retry_runs_a_job_that_was_given_up(memory: dlocks.Locks, caplog: pytest.LogCaptureFixture) -> None:
    divisors = [1, 0]
    job = memory.job("k", once_per=DECADE, attempts=1)
    job.spawn(lambda _: 1 / divisors.pop())
    eventually(lambda: "given up" in caplog.text)
    assert job.retry()
    eventually(lambda: job.history().last_success)
    assert not asyncio.run(job.retry_async())
    assert states(job) == ["failed", "succeeded"]


def test_forget_wakes_a_spawned_job(memory: dlocks.Locks) -> None:
    tokens = queue.Queue()
    job = memory.job("k", once_per=DECADE)
    job.spawn(lambda held: tokens.put(held.token))
    first = tokens.get(timeout=PATIENCE)
    eventually(lambda: job.history().last_success)
    assert job.forget()
    # Without a wake-up, the job would look at its clock only after a minute.
    assert tokens.get(timeout=30) > first


@pytest.mark.parametrize("has_zones", [True, False], ids=["tzdata", "slim_image"])
def test_scheduled_time_is_in_the_zone_of_the_job(python: Callable[..., Popen[str]], has_zones: bool) -> None:
    code = f"""
        import zoneinfo
        if not {has_zones}:
            zoneinfo.reset_tzpath([])
            sys.modules["tzdata"] = None
        job = locks.job("k", schedule="{NEW_YEAR}", time_zone="Europe/Berlin")
        time = job.run(lambda held: held.scheduled_at).value
        print(time.strftime("%m-%d %H:%M %z"), time.tzinfo)
    """
    assert finish(python(code)) == f"01-01 00:00 +0100 {'Europe/Berlin' if has_zones else 'UTC+01:00'}"


def test_old_scheduler_that_calls_run_and_a_spawned_job_share_each_time(url: str) -> None:
    """The second rollout of the guide on replacing a lock."""
    times = []
    has_ended = threading.Event()

    def work(held: dlocks.Held) -> None:
        times.append(held.scheduled_at)

    with dlocks.connect(url) as old, dlocks.connect(url) as new:

        def schedule() -> None:
            while not has_ended.wait(0.2):
                old.job("k", schedule=EACH_SECOND).run(work)

        scheduler = threading.Thread(target=schedule)
        scheduler.start()
        try:
            eventually(lambda: times)
            spawned = new.job("k", schedule=EACH_SECOND).spawn(work)
            eventually(lambda: len(times) >= 3)
        finally:
            has_ended.set()
            scheduler.join()
        before = len(times)
        eventually(lambda: len(times) > before)
        spawned.stop()
    assert times == sorted(set(times))


REPLICAS = {"python": [sys.executable, "-m", "replica"], "rust": [PROGRAMS / "dlock-python-peer", "replica"]}


@pytest.mark.full
@pytest.mark.parametrize("store", ["redis", "postgres"])
@pytest.mark.parametrize("end", ["stop", "SIGTERM", "SIGKILL"])
@pytest.mark.parametrize("language", REPLICAS)
def test_rollout_during_a_long_run_ends_with_one_success(
    locks: dlocks.Locks, url: str, start: Start, tmp_path: Path, language: str, end: str
) -> None:
    soon = datetime.now(UTC) + timedelta(seconds=5)
    schedule = f"{soon.second} {soon.minute} {soon.hour} * * *"
    job = locks.job("report", schedule=schedule, time_zone="UTC")
    # The replicas may start too slowly for that time, so the store learns the schedule first.
    first = job.spawn(lambda _: 1 / 0)
    eventually(lambda: job.history().next_at)
    first.stop()

    # A killed runner's lease must expire before the next run. The Rust replica has no handler for SIGTERM.
    ttl = "60s" if end == "stop" or (language, end) == ("python", "SIGTERM") else "6s"

    def deploy() -> Popen[str]:
        replica = start("env", f"DLOCK_URL={url}&ttl={ttl}", *REPLICAS[language], schedule, stderr=None)
        assert replica.stdout.readline() == "spawned\n"
        return replica

    def runners() -> list[Popen[str]]:
        return [replica for replica in old + new if (tmp_path / f"began-{replica.pid}").exists()]

    old = [deploy() for _ in range(10)]
    new = []
    while old:
        # The worst order: the rollout replaces the runner whenever that is an old replica.
        runner = eventually(runners)[0]
        replaced = runner if runner in old else old[0]
        old.remove(replaced)
        if end == "stop":
            replaced.stdin.close()
        else:
            replaced.send_signal(signal.Signals[end])
        replaced.wait(PATIENCE)
        new.append(deploy())
    (tmp_path / "may-finish").touch()
    success = eventually(lambda: job.history().last_success)
    for replica in new:
        replica.stdin.close()
    assert [replica.wait(PATIENCE) for replica in new] == [0] * 10
    assert success.period == soon.replace(microsecond=0)
    assert len(list(tmp_path.glob("began-*"))) > 1
    assert len(list(tmp_path.glob("finished-*"))) == 1
    assert [run for run in job.history().runs if run.state == "failed"] == []
