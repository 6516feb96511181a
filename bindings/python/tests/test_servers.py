"""Servers that import the application, and then fork their workers."""

import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

from support import PATIENCE, finish


@pytest.mark.parametrize("worker", ["sync", "gthread", "gevent"])
def test_gunicorn_workers_share_a_preloaded_client(start, counter, worker):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = f"--preload --workers 3 --worker-class {worker} --bind fd://{listener.fileno()} --no-control-socket"
        server = start(sys.executable, "-m", "gunicorn", *options.split(), "counting", pass_fds=[listener.fileno()])
        address = listener.getsockname()

    def request(_):
        with closing(HTTPConnection(*address, timeout=PATIENCE)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().read()

    with ThreadPoolExecutor(12) as pool:
        assert list(pool.map(request, range(60))) == [b"added"] * 60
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
