"""Passes the warnings of the Rust library to the logger `dlocks`."""

import _thread
import logging
import os

from . import _native
from ._waiting import is_exiting, wait

logger = logging.getLogger("dlocks")

# The ids of the processes that have a forwarding thread.
_forwarders: set[int] = set()
os.register_at_fork(after_in_child=_forwarders.clear)


def flush() -> None:
    for level, message in _native.take_log():
        logger.log(logging.getLevelNamesMapping()[level], "%s", message)


def _forward() -> None:
    while not is_exiting():
        flush()
        wait(_native.log_has_records(), in_background=True)


def start_forwarding() -> None:
    """Starts a thread, because a holder that is stuck makes no call that could report the warning about it."""
    process = os.getpid()
    if not is_exiting() and process not in _forwarders:
        _forwarders.add(process)
        # `threading` would list the thread, and some programs join all listed threads.
        _thread.start_new_thread(_forward, ())
