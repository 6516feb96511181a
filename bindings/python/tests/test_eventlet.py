"""A program that uses eventlet works, or gets an error."""

import pytest

from support import PATIENCE, Start, finish

IMPORT = "import warnings\nwith warnings.catch_warnings(action='ignore'): import eventlet\n"


@pytest.mark.parametrize("patch", ["", "thread=True"])
def test_patched_threads_are_refused(python: Start, patch: str) -> None:
    program = """
        try:
            with locks.lock("k"):
                eventlet.sleep(0.1)
        except dlocks.Unsupported as error:
            print(error)
    """
    output = python(program, f"{IMPORT}eventlet.monkey_patch({patch})").communicate(timeout=PATIENCE / 4)[0]
    assert output.startswith("eventlet has replaced the threads")


@pytest.mark.parametrize("patch", ["", "eventlet.monkey_patch(thread=False)"])
def test_green_threads_take_turns(python: Start, patch: str) -> None:
    program = """
        total = 0
        def add():
            global total
            with locks.lock("k"):
                before = total
                eventlet.sleep(0.01)
                total = before + 1
        others = [eventlet.spawn(add) for _ in range(4)]
        eventlet.sleep(0)
        add()
        for other in others:
            other.wait()
        print(total)
    """
    process = python(program, IMPORT + patch)
    process.wait(PATIENCE / 4)
    assert finish(process) == "5"


def test_import_alone_changes_nothing(python: Start) -> None:
    program = """
        with locks.lock("k") as held:
            print(held.is_valid, hasattr(eventlet.hubs._threadlocal, "hub"))
    """
    assert finish(python(program, IMPORT)) == "True False"
