"""Servers that import the application, and then fork their workers."""

import json
import os
import re
import signal
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

import dlocks
from support import PATIENCE, eventually, example, finish, is_unused

UWSGI = os.environ.get("DLOCK_TEST_UWSGI", "uwsgi_python3")


def get(address):
    with closing(HTTPConnection(*address, timeout=PATIENCE)) as connection:
        connection.request("GET", "/")
        return connection.getresponse().read()


@pytest.mark.parametrize("worker", ["sync", "gthread", "gevent"])
def test_gunicorn_workers_share_a_preloaded_client(start, counter, worker):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = f"--preload --workers 3 --worker-class {worker} --bind fd://{listener.fileno()} --no-control-socket"
        server = start(sys.executable, "-m", "gunicorn", *options.split(), "counting", pass_fds=[listener.fileno()])
        address = listener.getsockname()

    with ThreadPoolExecutor(12) as pool:
        assert list(pool.map(get, [address] * 60)) == [b"added"] * 60
    assert counter() == 60
    server.terminate()
    assert "Traceback" not in server.communicate()[1]
    assert server.returncode == 0


def test_celery_workers_count_adopt_a_ticket_and_run_a_job_once(start, python, counter, server_url, tmp_path):
    (tmp_path / "broker").write_text(server_url("redis"))
    options = "--app celery_tasks worker --concurrency 3 --without-mingle --without-gossip"
    start(sys.executable, "-m", "celery", *options.split(), stdout=None, stderr=None)
    finish(
        python("""
        from celery_tasks import add_one, adopt, report
        assert [task.get() for task in [add_one.delay() for _ in range(60)]] == [None] * 60
        guard = locks.lock("import").acquire()
        assert adopt.delay(guard.into_ticket(600)).get() > guard.token
        assert is_unused(locks, "import")
        assert [task.get() for task in [report.delay("sent") for _ in range(6)]].count("sent") == 1
    """)
    )
    assert counter() == 60


@pytest.mark.parametrize(
    "once", [None, *[pytest.param(once, marks=pytest.mark.full) for once in ('once_for="42"', 'once_per="3650d"')]]
)
def test_celery_task_of_the_manual_runs_again_after_its_worker_is_killed(
    start, python, locks, server_url, tmp_path, once
):
    recipe = example("@app.task").replace('"memory://"', f"{server_url('redis')!r}, backend={server_url('redis')!r}")
    if once:
        recipe, count = re.subn(r"once_per=.*\)", f"{once})", recipe)
        assert count == 1
    (tmp_path / "manual.py").write_text(f"""
import dlocks, os, pathlib, signal
locks = dlocks.connect(os.environ["DLOCK_URL"], ttl=4)
def print(text):
    if not os.path.exists("crashed"):
        pathlib.Path("crashed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    with open("work", "a") as work:
        work.write(text)
{recipe}
app.conf.task_default_queue = {tmp_path.name!r}
""")
    options = "--app manual worker --concurrency 2 --without-mingle --without-gossip"
    start(sys.executable, "-m", "celery", *options.split(), stdout=None, stderr=None)
    finish(python("import manual; manual.send_invoices.delay().get()"))
    runs = locks.job("invoices").history().runs
    assert [runs[0].state, runs[-1].state] == ["succeeded", "never_ended"]
    assert (tmp_path / "work").read_text() == "sending the invoices"


@pytest.fixture
def uwsgi(start, tmp_path):
    """Starts `leading.py`, and returns the server and its address."""
    # uWSGI has a Python of its own, which must not see the other packages of this one.
    (tmp_path / "dlocks").symlink_to(Path(dlocks.__file__).parent)

    def serve(options):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            descriptor = listener.fileno()
            common = f"--master --die-on-term --need-app --http-socket fd://{descriptor} --module leading --stats stats"
            server = start(UWSGI, *common.split(), *options.split(), "--pythonpath", tmp_path, pass_fds=[descriptor])
            return server, listener.getsockname()

    return serve


def is_idle(folder):
    with socket.socket(socket.AF_UNIX) as connection:
        # The master opens this socket only after it has started the worker.
        if connection.connect_ex(str(folder / "stats")):
            return False
        with connection.makefile() as stats:
            return json.load(stats)["workers"][0]["status"] == "idle"


def stop_cleanly(server, folder):
    # A worker is busy for a moment after its reply, and uWSGI runs no exit handler in a busy worker.
    eventually(lambda: is_idle(folder))
    server.send_signal(signal.SIGTERM)
    log = server.communicate(timeout=PATIENCE)[1]
    assert server.returncode == 0, log
    for sign in ("panicked", "Traceback", "Segmentation", "killed by signal", "NO MERCY", "could not"):
        assert sign not in log, log
    return log


THREADS = {"no_threads": "", "enabled": "--enable-threads", "four": "--threads 4"}


@pytest.mark.parametrize("master", ["", "--env MASTER_LOCKS=1"], ids=["idle_master", "busy_master"])
@pytest.mark.parametrize("threads", THREADS)
def test_uwsgi_worker_frees_its_locks_when_it_stops(uwsgi, locks, threads, master, pytestconfig, tmp_path):
    for _ in range(20 if pytestconfig.option.full else 1):
        server, address = uwsgi(f"{THREADS[threads]} {master}")
        assert get(address) == b"leading"
        assert locks.inspect("leader").is_held
        assert "locked at exit" in stop_cleanly(server, tmp_path)
        assert locks.list() == []


# With several threads, uWSGI 2.0.21 hangs when it recycles a worker, whatever the application.
@pytest.mark.parametrize("threads", ["no_threads", "enabled"])
def test_recycled_uwsgi_worker_lets_the_next_one_lead(uwsgi, locks, threads, tmp_path):
    options = "--env MASTER_LOCKS=1 --max-requests 4 --min-worker-lifetime 0"
    server, address = uwsgi(f"{THREADS[threads]} {options}")
    assert get(address) == b"leading"
    first = locks.election("leader").leader().token
    eventually(lambda: get(address) and (leader := locks.election("leader").leader()) and leader.token > first)
    stop_cleanly(server, tmp_path)
    assert is_unused(locks, "leader")
