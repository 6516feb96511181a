"""Lets a spawned job go on although the threads of earlier runs hang."""

import threading
import time
from concurrent.futures import Future

from ._held import Held
from ._log import logger

# How many seconds a function has to notice that its lock is lost.
GRACE = 5.0
# Each thread keeps its memory and its connections. One scheduled time can leave six.
MOST_THREADS = 16
LOOK_INTERVAL = 0.5


class HungThreads:
    """The threads of one job that have outlived their locks."""

    def __init__(self) -> None:
        self._threads: list[threading.Thread] = []

    def join_or_leave(self, thread: threading.Thread, started: Future[Held]) -> bool:
        """Waits for the thread of a run. Returns `False` if the job must go on without it."""
        # After `close`, no further run needs this wait to end.
        while not started.done() or started.result().lost_cause in (None, "released"):
            thread.join(LOOK_INTERVAL)
            if not thread.is_alive():
                return True
        thread.join(GRACE)
        if not thread.is_alive():
            return True
        self._threads.append(thread)
        held = started.result()
        logger.warning(
            "the work under %r has lost its lock, but its thread goes on; %s, and only a restart ends a hung thread",
            held.name,
            f"{MOST_THREADS} threads hang, so this process starts no further run"
            if self._count() >= MOST_THREADS
            else "further runs get new threads",
        )
        while self._count() >= MOST_THREADS and not held._held.is_stopping():
            time.sleep(LOOK_INTERVAL)
        return False

    def _count(self) -> int:
        self._threads = [thread for thread in self._threads if thread.is_alive()]
        return len(self._threads)
