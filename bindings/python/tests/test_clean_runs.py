"""Each run of spawned work starts clean, and no exception ends a schedule."""

import asyncio
import contextvars
import functools
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from subprocess import Popen

import psycopg
import pytest

import dlocks
from support import PATIENCE, Start, break_lock, eventually, example, finish, server, states

Python = Callable[..., Popen[str]]
VARIABLE = contextvars.ContextVar("variable", default="clean")


class Timeout(BaseException):
    """Like `gevent.Timeout`."""


def test_run_inherits_no_thread_local_value(memory: dlocks.Locks) -> None:
    local = threading.local()
    seen = []

    def work(_: dlocks.Held) -> None:
        seen.append((vars(local).copy(), VARIABLE.get()))
        local.connection = "broken"
        VARIABLE.set("used")

    memory.job("k", once_per=1).spawn(work)
    eventually(lambda: len(seen) >= 2)
    assert seen[:2] == [({}, "clean")] * 2


def test_job_runs_although_no_thread_can_start(memory: dlocks.Locks, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    job = memory.job("k", once_for="1")
    with memory.lock("k"):
        job.spawn(repr)
        monkeypatch.setattr(threading.Thread, "start", refuse)
    eventually(lambda: job.history().last_success)


@pytest.mark.parametrize("error", [Timeout, KeyboardInterrupt, GeneratorExit, asyncio.CancelledError])
def test_any_exception_is_a_failure_and_the_schedule_goes_on(memory: dlocks.Locks, error: type[BaseException]) -> None:
    errors = [error()]

    def work(_: dlocks.Held) -> None:
        if errors:
            raise errors.pop()

    job = memory.job("k", once_per=1)
    job.spawn(work)
    eventually(lambda: job.history().last_success)
    first = job.history().runs[-1]
    assert (first.state, first.detail) == ("failed", error.__name__)


def test_timeout_of_gevent_is_a_failure_and_the_schedule_goes_on(python: Python) -> None:
    code = """
        import gevent
        limits = [0.01]
        def work(held):
            if limits:
                with gevent.Timeout(limits.pop()):
                    time.sleep(3600)
        job = locks.job("k", once_per=1)
        job.spawn(work)
        eventually(lambda: job.history().last_success)
        print(job.history().runs[-1].state, job.history().runs[-1].detail)
    """
    process = python(code, "from gevent import monkey; monkey.patch_all()")
    assert process.communicate(timeout=PATIENCE)[0] == "failed Timeout\n"


def test_async_run_starts_clean_after_any_exception(memory: dlocks.Locks) -> None:
    job = memory.job("k", once_per=1)
    seen = []

    async def main() -> None:
        done = asyncio.Event()

        async def work(_: dlocks.Held) -> None:
            seen.append(VARIABLE.get())
            VARIABLE.set("used")
            if len(seen) == 1:
                raise Timeout
            if len(seen) == 2:
                asyncio.current_task().cancel()
                await asyncio.Future()
            done.set()

        spawned = job.spawn(work)
        await done.wait()
        await spawned.stop_async()

    asyncio.run(main())
    assert seen[:3] == ["clean"] * 3
    assert states(job)[:3] == ["failed", "failed", "succeeded"]


@pytest.mark.parametrize(("is_swallowed", "state"), [(False, "cancelled"), (True, "succeeded")])
def test_end_of_the_loop_is_no_failure(memory: dlocks.Locks, is_swallowed: bool, state: str) -> None:
    job = memory.job("k", once_per=3650 * 86400)

    async def main() -> None:
        begun = asyncio.Event()

        async def work(_: dlocks.Held) -> None:
            begun.set()
            try:
                await asyncio.Future()
            except asyncio.CancelledError:
                if not is_swallowed:
                    raise

        job.spawn(work)
        await begun.wait()

    asyncio.run(main())
    assert states(job) == [state]


class Report:
    def __init__(self) -> None:
        self.was_sent = asyncio.Event()

    async def __call__(self, _: object) -> str:
        self.was_sent.set()
        return "sent"


@pytest.mark.parametrize("wrap", [lambda one: one, functools.partial], ids=["object", "partial"])
def test_object_with_an_async_call_is_async_work(memory: dlocks.Locks, wrap: Callable[[Report], Report]) -> None:
    async def main() -> None:
        for decorator in (memory.lock("lock"), memory.job("decorated")):
            assert await decorator(wrap(Report()))(None) == "sent"
        report = Report()
        spawned = memory.job("k", once_for="1").spawn(wrap(report))
        await asyncio.wait_for(report.was_sent.wait(), PATIENCE)
        await spawned.stop_async()

    asyncio.run(main())
    assert states(memory.job("k")) == ["succeeded"]


def test_annotation_may_name_a_type_that_is_not_imported(python: Python) -> None:
    # Since Python 3.14, annotations are evaluated only on demand, and need no quotes.
    held = "Held" if sys.version_info >= (3, 14) else "'Held'"
    code = f"""
        calls = []
        def work(held: {held}) -> None:
            calls.append(held)
        locks.lock("lock/{{held}}")(work)(1)
        locks.job("job/{{held}}")(work)(2)
        locks.job("k", once_for="1").spawn(work)
        locks.election("leader").spawn("here", work)
        print(eventually(lambda: len(calls) == 4))
    """
    assert python(code).communicate(timeout=PATIENCE)[0] == "True\n"


def test_plain_work_that_finishes_after_a_loss_is_repeated(memory: dlocks.Locks) -> None:
    calls = []

    def work(held: dlocks.Held) -> None:
        calls.append(held)
        if len(calls) == 1:
            break_lock(memory, "k")
            held.stopping()

    job = memory.job("k", once_per=1, ttl=1)
    job.spawn(work)
    assert eventually(lambda: job.history().last_success).token > calls[0].token


@pytest.mark.parametrize(("end", "state"), [("job.stop()", "succeeded"), ("pass", "cancelled")])
def test_work_with_a_thread_pool_needs_a_stop_before_the_exit(
    locks: dlocks.Locks, python: Python, end: str, state: str
) -> None:
    code = f"""
        from concurrent.futures import ThreadPoolExecutor
        begun = threading.Event()
        def work(held):
            begun.set()
            # Unlike `held.stopping()`, this wait leaves the run a success.
            eventually(held._held.is_stopping)
            with ThreadPoolExecutor() as pool:
                pool.submit(print).result()
        job = locks.job("k", once_for="1").spawn(work)
        begun.wait()
        {end}
    """
    python(code).communicate(timeout=PATIENCE)
    assert states(locks.job("k")) == [state]
    assert "ThreadPoolExecutor" in dlocks.__doc__


@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async_def"])
def test_django_connection_is_closed_after_each_run(python: Python, is_async: bool) -> None:
    code = f"""
        import django, gc, sqlite3
        from asgiref.sync import sync_to_async
        from django.conf import settings
        settings.configure(DATABASES=dict(default=dict(ENGINE="django.db.backends.sqlite3", NAME="site.db")))
        django.setup()
        from django.db import connection
        gc.disable()
        used = []
        def is_open(raw):
            try:
                return raw.total_changes is not None
            except sqlite3.ProgrammingError:
                return False
        def query(held):
            connection.cursor().execute("SELECT 1")
            print(sum(map(is_open, used)))
            used.append(connection.connection)
        async def main():
            job = locks.job("k", once_per=4).spawn(sync_to_async(query) if {is_async} else query)
            while len(used) < 3:
                await asyncio.sleep(0.01)
            await job.stop_async()
        asyncio.run(main())
    """
    assert finish(python(code)).split()[:3] == ["0"] * 3


JOBS_OF_THE_SHOP = """
import os
import dlocks
from django.contrib.auth.models import Group

locks = dlocks.connect(os.environ["DLOCK_URL"])

def send_report(held):
    Group.objects.create(name=f"{held.scheduled_at} {held.token}")
"""


@pytest.mark.full
def test_django_job_under_gunicorn_outlasts_a_restart_of_its_database(start: Start, tmp_path: Path) -> None:
    with server("postgres") as database, socket.create_server(("127.0.0.1", 0)) as listener:

        def ask(query: str) -> int | None:
            try:
                with psycopg.connect(database.split("?")[0], application_name="test") as connection:
                    return connection.execute(query).fetchone()[0]
            except psycopg.OperationalError:
                return None

        def wait_for_more_runs(count: int) -> None:
            before = eventually(lambda: ask("SELECT count(*) + 1 FROM auth_group")) - 1
            eventually(lambda: (ask("SELECT count(*) FROM auth_group") or 0) >= before + count)

        finish(start(sys.executable, "-m", "django", "startproject", "shop", "."))
        port = ask("SELECT inet_server_port()")
        address = {"HOST": "127.0.0.1", "PORT": port, "USER": "postgres", "NAME": "test"}
        settings = {"ENGINE": "django.db.backends.postgresql", **address}
        with (tmp_path / "shop/settings.py").open("a") as file:
            # A garbage collection would hide connections that were left behind.
            file.write(f"DATABASES = dict(default={settings})\nimport gc; gc.disable()\n")
        (tmp_path / "shop/jobs.py").write_text(JOBS_OF_THE_SHOP)
        (tmp_path / "gunicorn.conf.py").write_text(example("post_worker_init").replace("0 3 * * *", "* * * * * *"))
        finish(start(sys.executable, "manage.py", "migrate"))
        options = f"--workers 2 --bind fd://{listener.fileno()} --no-control-socket --error-logfile log shop.wsgi"
        gunicorn = start(sys.executable, "-m", "gunicorn", *options.split(), pass_fds=[listener.fileno()], stderr=None)

        wait_for_more_runs(2)
        # PostgreSQL ends all connections and restarts if one of its processes crashes.
        with psycopg.connect(database.split("?")[0]) as doomed:
            doomed.autocommit = True
            os.kill(doomed.info.backend_pid, signal.SIGQUIT)
        wait_for_more_runs(10)
        of_django = "SELECT count(*) FROM pg_stat_activity WHERE datname = 'test' AND application_name = ''"
        eventually(lambda: ask(of_django + " AND backend_type = 'client backend'") == 0)
        gunicorn.terminate()
        assert gunicorn.wait(PATIENCE) == 0
        assert "Traceback" not in (tmp_path / "log").read_text()
