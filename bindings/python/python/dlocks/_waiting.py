"""Waits for a native call on a thread, in a greenlet or in an asyncio task.

Each wait drops its future first thing in `finally`, before a signal handler can run again.
"""

import asyncio
import json
import os
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ._errors import Closed
from ._info import Json
from ._native import Bell, Call

# Python runs signal handlers only between two slices.
_SLICE_MILLIS = 50
# Other threads handle no signals. They wake only for an exception from another thread, such as a worker's time limit.
_THREAD_SLICE_MILLIS = 2_000
_IDLE_MILLIS = 3_600_000
_EVENTLET_POLL_SECONDS = 0.01


class Dispatcher:
    """Runs a callback on an event loop when a call needs another poll. The key of a callback is the call's `id`."""

    _reader: weakref.ref[Callable[[], None]]

    def __init__(self) -> None:
        self.bell = Bell()
        self.callbacks: dict[int, Callable[[], object]] = {}

    def new_reader(self) -> Callable[[], None]:
        """Returns the function to call when the bell is readable. Its owner must drop it when the loop is closed."""
        reader = self._dispatch
        self._reader = weakref.ref(reader)
        return reader

    def when_closed(self, callback: Callable[[object], object]) -> object:
        """Calls `callback` when the loop is closed, unless the result was dropped before."""
        return weakref.ref(self._reader(), callback)

    def _dispatch(self) -> None:
        for woken in self.bell.take():
            if callback := self.callbacks.get(woken):
                callback()


# A dispatcher refers to its loop through the callbacks, so only the loop may own it.
_loops: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, weakref.ref[Dispatcher]] = weakref.WeakKeyDictionary()
# gevent's hubs, each with the reader and the watcher of its bell. gevent never frees a hub or an active watcher.
_hubs: dict[Any, tuple[Dispatcher, object, Any]] = {}
_exiting_thread: int | None = None


def begin_exit() -> None:
    """From now on, other threads end silently when their client is closed, and waits let no greenlet run."""
    global _exiting_thread
    _exiting_thread = threading.get_ident()


def is_exiting() -> bool:
    return _exiting_thread is not None


def end_daemon_thread_at_exit() -> None:
    if is_exiting() and threading.get_ident() != _exiting_thread:
        raise SystemExit


def asyncio_dispatcher() -> Dispatcher:
    loop = asyncio.get_running_loop()
    known = _loops.get(loop)
    dispatcher = known() if known else None
    if dispatcher is None:
        dispatcher = Dispatcher()
        loop.add_reader(dispatcher.bell.fileno(), dispatcher.new_reader())
        _loops[loop] = weakref.ref(dispatcher)
    return dispatcher


def _gevent_dispatcher() -> Dispatcher | None:
    # The public `get_hub` would create a hub in threads that don't use gevent.
    find_hub = getattr(sys.modules.get("gevent._hub_local"), "get_hub_if_exists", None)
    hub = find_hub() if find_hub else None
    if hub is None or hub is sys.modules["greenlet"].getcurrent() or is_exiting():
        return None
    if hub not in _hubs:
        # A destroyed hub has no loop, but counts as dead only some time after its thread has ended.
        _forget_hubs([other for other in _hubs.copy() if other.dead or other.loop is None])
        dispatcher = Dispatcher()
        reader = dispatcher.new_reader()
        readable = 1
        watcher = hub.loop.io(dispatcher.bell.fileno(), readable, ref=False)
        _hubs[hub] = (dispatcher, reader, watcher)
        watcher.start(weakref.proxy(reader))
    return _hubs[hub][0]


def _uses_eventlet() -> bool:
    """Whether a wait must let the green threads of eventlet run, because one of them may hold the lock."""
    hub = getattr(getattr(sys.modules.get("eventlet.hubs"), "_threadlocal", None), "hub", None)
    return hub is not None and hub.greenlet is not sys.modules["greenlet"].getcurrent() and not is_exiting()


def _forget_hubs(hubs: list[Any]) -> None:
    for hub in hubs:
        if known := _hubs.pop(hub, None):
            # A watcher refuses all calls once its loop is destroyed.
            with suppress(ValueError):
                known[2].stop()


def _forget_parents_loops() -> None:
    _forget_hubs(list(_hubs))
    _loops.clear()


os.register_at_fork(after_in_child=_forget_parents_loops)


def _result(call: Call) -> Json:
    try:
        text = call.result()
    except Closed:
        end_daemon_thread_at_exit()
        raise
    return None if text == "null" else json.loads(text)


def wait(call: Call, *, in_background: bool = False, is_irreversible: bool = False) -> Json:
    """Blocks this thread or greenlet. A wait in the background handles no signals, and lets `gevent.wait` return.

    An irreversible call uses up a job's attempt or a ticket, so it must not go on for long with a pending exception.
    """
    try:
        if dispatcher := _gevent_dispatcher():
            # The timer shows gevent that the greenlet is not blocked for ever.
            _wait_in_greenlet(call, dispatcher, timer=None if in_background else 1)
        elif _uses_eventlet():
            while not call.block(0):
                sys.modules["eventlet"].sleep(_EVENTLET_POLL_SECONDS)
        else:
            # Most calls end within the first slice.
            millis = _IDLE_MILLIS if in_background else _SLICE_MILLIS
            while not call.block(millis):
                if not in_background and not is_irreversible and threading.get_ident() != threading.main_thread().ident:
                    millis = _THREAD_SLICE_MILLIS
        return _result(call)
    finally:
        call.cancel()


def _wait_in_greenlet(call: Call, dispatcher: Dispatcher, timer: float | None) -> None:
    from gevent.event import Event  # type: ignore[import-untyped]

    woken = Event()
    _on_close = dispatcher.when_closed(call.cancel)
    try:
        dispatcher.callbacks[id(call)] = woken.set
        while not call.poll(dispatcher.bell, id(call)):
            woken.wait(timer)
            woken.clear()
    finally:
        dispatcher.callbacks.pop(id(call), None)


async def wait_async(call: Call) -> Json:
    dispatcher = asyncio_dispatcher()
    woken = asyncio.Event()
    _on_close = dispatcher.when_closed(call.cancel)
    try:
        dispatcher.callbacks[id(call)] = woken.set
        while not call.poll(dispatcher.bell, id(call)):
            await woken.wait()
            woken.clear()
        return _result(call)
    finally:
        call.cancel()
        dispatcher.callbacks.pop(id(call), None)
