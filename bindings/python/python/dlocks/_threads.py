"""Finds out what threads are, and whether others may still use their locks while the interpreter exits."""

import os
import sys
import threading
from collections.abc import Iterable
from weakref import WeakSet

# The package's own threads that run no more code. `threading` may still list them for a moment.
finished: WeakSet[threading.Thread] = WeakSet()


def are_greenlets() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("threading"))


def _is_from_program(thread: threading.Thread) -> bool:
    """`threading` has classes of its own for the main thread, and for threads that it has not started."""
    return type(thread) in (threading.Thread, threading.Timer) or type(thread).__module__ != "threading"


def _exists(native_id: int) -> bool:
    """A server that forks in C may leave the parent's threads in the child's list. Only Linux can tell."""
    return os.path.exists(f"/proc/self/task/{native_id}") or not os.path.exists("/proc/self/task")


def has_other_threads(guard_takers: Iterable[int]) -> bool:
    """`guard_takers` are the native ids of the threads that have taken guards, even if `threading` lists none."""
    listed = [thread for thread in threading.enumerate() if thread not in finished]
    threads = {thread.native_id for thread in listed if _is_from_program(thread)}
    # uWSGI runs the exit handlers only while none of its own threads serves a request.
    if "uwsgi" not in sys.modules:
        threads.update(guard_takers)
    # gevent's threads are greenlets, and have the native id of their hub's thread.
    threads -= {threading.get_native_id(), threading.main_thread().native_id}
    return any(native_id and _exists(native_id) for native_id in threads)
