import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).parents[3]
PROGRAMS = ROOT / "target/debug"
PATIENCE = 120
Start = Callable[..., subprocess.Popen[str]]
DOCUMENTS = [ROOT / "README.md", ROOT / "bindings/python/README.md", *sorted(ROOT.glob("docs/**/*.md"))]
PAGES = [str(page.relative_to(ROOT)) for page in DOCUMENTS if "```python" in page.read_text()]


def eventually(condition):
    end = time.monotonic() + PATIENCE
    while not (value := condition()):
        assert time.monotonic() < end, "the condition never became true"
        time.sleep(0.01)
    return value


def examples(page):
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


def example(text):
    """Returns the manual's only example that contains `text`."""
    (found,) = [one for page in PAGES for one in examples(page) if text in one]
    return found


def is_unused(locks, key):
    info = locks.inspect(key)
    return not info.holders and not info.waiters


def states(job):
    return [run.state for run in reversed(job.history().runs)]


def program(name: str) -> str:
    """Finds a program that `cargo xtask servers` has installed."""
    folders = [os.environ["PATH"], *map(str, ROOT.glob("target/conda/*/bin"))]
    found = os.environ.get(f"DLOCK_TEST_{name.upper().replace('-', '_')}") or shutil.which(name, path=":".join(folders))
    assert found, f"{name} is missing; install it with: cargo xtask install"
    return found


def break_lock(locks, key):
    assert locks.break_lock(key, locks.inspect(key).holders[0].id)


def finish(process):
    """Closes the input of a process, expects a clean end, and returns the rest of its output."""
    output, errors = process.communicate(timeout=PATIENCE)
    assert (process.returncode, errors) == (0, "")
    return output.strip()


@contextmanager
def server(name):
    command = [PROGRAMS / "xtask", "servers", "--no-install", name]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().split("'")[1]
        finally:
            process.send_signal(signal.SIGINT)
            process.communicate()
