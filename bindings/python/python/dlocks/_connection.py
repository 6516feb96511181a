"""Gives each process its own native client, and closes it when the interpreter exits."""

import atexit
import os
import sys
import threading
import weakref
from contextlib import suppress
from datetime import timedelta
from functools import cache, partial
from pathlib import PurePath
from typing import NamedTuple, Self

from . import _log, _native
from ._context import spare_blocks_at_exit, stop_keeping_runs_at_exit
from ._deadlock import Key
from ._errors import Closed, Error, Unsupported
from ._threads import has_other_threads
from ._waiting import begin_exit, end_daemon_thread_at_exit, wait, wait_async
from ._worker import RESIGN_WITHIN, finish_at_exit, stop_keeping_stranded_runs


class Connection:
    """The settings of a client, and what this process has started with them."""

    def __init__(
        self,
        url: str,
        prefix: str | None,
        ttl: timedelta | None,
        op_timeout: timedelta | None,
        label: str | None,
        # A pickle may lack this argument.
        in_flight: int | None = None,
    ) -> None:
        self._arguments = (url, prefix, ttl, op_timeout, label, in_flight)
        self.config = _native.Config(*self._arguments)
        self.is_closed = False
        self.candidates: weakref.WeakSet[_native.Candidate | _native.SpawnedShards] = weakref.WeakSet()
        # By process id, because a server that forks in C, such as uWSGI, may skip Python's fork hooks.
        self.clients: dict[int, _native.Client] = {}

    def __reduce__(self) -> tuple[type[Self], tuple[object, ...]]:
        return type(self), self._arguments

    def key(self, name: str) -> Key:
        url, prefix, *_ = self._arguments
        return Key(url, prefix, name)

    def client(self) -> _native.Client:
        if self.is_closed:
            raise Closed("the client was closed; create a new one with dlocks.connect")
        return self.clients.get(os.getpid()) or self._start()

    def _start(self) -> _native.Client:
        end_daemon_thread_at_exit()
        _check_descriptors()
        _check_threads()
        _started.add(self)
        _log.start_forwarding()
        # If two threads race, the loser's client has not connected yet. A mutex could be inherited while it is locked.
        return self.clients.setdefault(os.getpid(), self.config.start(_default_label()))

    def keep(self, slot: _native.Slot, guard: object) -> None:
        """Keeps a lock even if its guard is collected, because `lock.acquire()` alone is a common way to lock."""
        _kept[slot] = _Kept(self, threading.get_native_id(), weakref.ref(guard, partial(_guard_was_collected, slot)))

    def close(self, *, spares_guards: bool = False) -> None:
        if client := self.clients.pop(os.getpid(), None):
            stop_keeping_stranded_runs(lambda run: run.key == self.key(run.key.name))
            wait(client.close([], [], RESIGN_WITHIN) if spares_guards else self._closing(client))

    async def close_async(self) -> None:
        if client := self.clients.pop(os.getpid(), None):
            await wait_async(self._closing(client))

    def _closing(self, client: _native.Client) -> _native.Call:
        """Also ends the guards and candidates that are in no `with` block."""
        slots = [slot for slot, kept in _kept.copy().items() if kept.connection is self and stop_keeping(slot)]
        return client.close(slots, list(self.candidates), RESIGN_WITHIN)


class _Kept(NamedTuple):
    connection: Connection
    # The native id of the thread that has taken the guard.
    taker: int
    guard: weakref.ref[object] | None


_started: weakref.WeakSet[Connection] = weakref.WeakSet()
_kept: dict[_native.Slot, _Kept] = {}


def stop_keeping(slot: _native.Slot) -> bool:
    return _kept.pop(slot, None) is not None


def _guard_was_collected(slot: _native.Slot, _: object) -> None:
    if slot.is_filled() and slot.held().lost_cause() is None:
        _log.logger.warning(
            "the guard of %s was dropped without release(), so the lock stays held until the client is closed; "
            "use a with block",
            ", ".join(repr(part.name()) for part in slot.held().parts()),
        )
    else:
        slot.abandon()
        stop_keeping(slot)


@cache
def _marker() -> tuple[int, os.stat_result]:
    descriptor, other_end = os.pipe()
    os.close(other_end)
    return descriptor, os.fstat(descriptor)


def _check_descriptors() -> None:
    """Refuses a daemon that has closed tokio's global socket. A new client would read the file that has its number."""
    descriptor, original = _marker()
    with suppress(OSError):
        if os.path.samestat(os.fstat(descriptor), original):
            return
    raise Unsupported("this process has closed descriptors that dlocks needs; become a daemon before the first use")


def _check_threads() -> None:
    patcher = sys.modules.get("eventlet.patcher")
    if patcher and patcher.is_monkey_patched("thread"):
        raise Unsupported(
            "eventlet has replaced the threads of this process, and dlocks needs real ones or those of gevent; "
            "use gevent, or call eventlet.monkey_patch(thread=False)"
        )


def _default_label() -> str:
    script = PurePath(sys.argv[0] if sys.argv else "")
    name = script.parent.name if script.name == "__main__.py" else script.name
    label = f"{os.uname().nodename} pid {os.getpid()} {'python' if name in ('', '-', '-c', '-m') else name}"
    return label.encode(errors="replace").decode()


def _forget_parents_clients() -> None:
    for connection in list(_started):
        connection.clients.clear()
    _kept.clear()


def _at_exit() -> None:
    try:
        stop_keeping_runs_at_exit()
        finish_at_exit()
    finally:
        _close_at_exit()


def _close_at_exit() -> None:
    # A daemon thread may be working under any guard. Those locks then expire after the process has ended.
    spares_guards = has_other_threads(kept.taker for kept in _kept.copy().values())
    if spares_guards:
        spare_blocks_at_exit()
    begin_exit()
    for connection in list(_started):
        try:
            # An exit handler that runs later gets a new client.
            connection.close(spares_guards=spares_guards)
        except Error as error:
            _log.logger.warning("could not close the client at exit, so its locks will expire: %s", error)
        for candidate in list(connection.candidates):
            _native.leak(candidate)
    for slot, kept in _kept.copy().items():
        _kept[slot] = kept._replace(guard=None)
        _native.leak(slot)
    _log.flush_at_exit()


os.register_at_fork(after_in_child=_forget_parents_clients)
atexit.register(_at_exit)
