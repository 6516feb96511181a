"""Passes the warnings of the Rust library to the logger `dlocks`."""

import _thread
import logging
import os

from . import _native
from ._waiting import is_exiting, wait

logger = logging.getLogger("dlocks")

# How long the exit waits for a handler that is writing, in seconds.
_LONGEST_WRITE = 5

# The ids of the processes that have a forwarding thread, and the lock that it holds while it has unwritten records.
_forwarders: dict[int, _thread.LockType] = {}
os.register_at_fork(after_in_child=_forwarders.clear)


def _flush() -> None:
    for level, message in _native.take_log():
        logger.log(logging.getLevelNamesMapping()[level], "%s", message)


def flush_at_exit() -> None:
    """Also waits for the records that the forwarding thread has taken, because the process would end without them."""
    writing = _forwarders.get(os.getpid())
    if writing and writing.acquire(timeout=_LONGEST_WRITE):
        try:
            _flush()
        finally:
            writing.release()
    else:
        _flush()


def _forward(writing: _thread.LockType) -> None:
    while not is_exiting():
        with writing:
            _flush()
        wait(_native.log_has_records(), in_background=True)


def start_forwarding() -> None:
    """Starts a thread, because a holder that is stuck makes no call that could report the warning about it."""
    process = os.getpid()
    if not is_exiting() and process not in _forwarders:
        writing = _forwarders[process] = _thread.allocate_lock()
        # `threading` would list the thread, and some programs join all listed threads.
        _thread.start_new_thread(_forward, (writing,))
