import os
import signal
import subprocess
import sys
import textwrap
import uuid
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path

import pytest

import dlocks

pytest.register_assert_rewrite("support")
from support import server  # noqa: E402

PRELUDE = """
import asyncio, ctypes, os, signal, sys, threading, time
import dlocks
from support import eventually, is_unused
locks = dlocks.connect(os.environ["DLOCK_URL"])
"""


def pytest_addoption(parser):
    parser.addoption("--full", action="store_true", help="test on more stores, and run the slow trials")


def pytest_configure(config):
    config.addinivalue_line("markers", "each_store(*left_out): runs the test on each store, not only on Redis")
    config.addinivalue_line("markers", "full: runs only with --full")


def pytest_collection_modifyitems(config, items):
    if not config.option.full:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("full")])
        items[:] = [item for item in items if not item.get_closest_marker("full")]


def pytest_generate_tests(metafunc):
    if marker := metafunc.definition.get_closest_marker("each_store"):
        further = ["postgres", "etcd", "zk", "dynamo", "mongo"] if metafunc.config.option.full else []
        stores = ["local", "redis", *further]
        metafunc.parametrize("store", [store for store in stores if store not in marker.args])


@pytest.fixture(scope="session")
def server_url():
    with ExitStack() as servers, pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        yield cache(lambda name: servers.enter_context(server(name)))


@pytest.fixture
def store():
    return "redis"


@pytest.fixture
def url(store, server_url, tmp_path):
    base = f"local:{tmp_path}/locks.db" if store == "local" else server_url(store)
    return f"{base}{'&' if '?' in base else '?'}prefix={uuid.uuid4().hex}&op_timeout=30s"


@pytest.fixture
def locks(url):
    with dlocks.connect(url) as locks:
        yield locks


@pytest.fixture
def memory():
    with dlocks.connect(f"memory:{uuid.uuid4().hex}") as locks:
        yield locks


@pytest.fixture
def start(url, tmp_path):
    """Starts a program in the test's folder. Its process group ends with the test."""
    environment = os.environ | {
        "DLOCK_URL": url,
        "PYTHONPATH": str(Path(__file__).parent),
        "PYTHONUNBUFFERED": "1",
        "PYTHONWARNINGS": "ignore:This process:DeprecationWarning",
        "XDG_RUNTIME_DIR": str(tmp_path),
    }
    processes = []

    def start(*command, **options):
        options = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE) | options
        processes.append(
            subprocess.Popen(command, cwd=tmp_path, env=environment, text=True, process_group=0, **options)
        )
        return processes[-1]

    yield start
    for process in processes:
        with process, suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture
def python(start):
    """Starts a Python program that has the client `locks`."""
    return lambda code, first="": start(sys.executable, "-c", first + PRELUDE + textwrap.dedent(code))


@pytest.fixture
def counter(tmp_path):
    """Creates the file of `counting.add_one`, and returns a function that reads its sum."""
    file = tmp_path / "counter"
    file.write_text("0 0\n")
    return lambda: int(file.read_text().split()[0])
