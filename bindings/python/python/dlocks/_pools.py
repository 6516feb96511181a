"""Keeps the lock of a block that is cancelled or fails, until its calls of `asyncio.to_thread` have ended (rule K9).

Such a call runs in a copy of its caller's context variables, so a variable shows the blocks that it belongs to. That
also holds for the calls of the block's own tasks, as `gather` and `wait_for` create them, which no traceback shows.
"""

import gc
import sys
import traceback
from collections.abc import Iterator
from concurrent.futures import Future
from contextvars import Context, ContextVar
from functools import partial
from itertools import islice
from types import BuiltinMethodType, CellType, FunctionType

from ._native import Held
from ._waiting import is_exiting

_POOL_MODULE = "concurrent.futures.thread"
# The search for a call's context must not walk through all the data in its arguments.
_MOST_PARTS = 100

_blocks: ContextVar[tuple["PoolCalls", ...]] = ContextVar("dlocks.blocks", default=())


class PoolCalls:
    """The calls that this task, and the tasks that it creates, pass to a thread pool from now on."""

    def __init__(self, held: Held) -> None:
        self._held: Held | None = held
        # A block may end in another context, so it can't reset the variable.
        _blocks.set((*[block for block in _blocks.get() if block._held], self))

    def end(self, error: BaseException | None) -> None:
        """Call this before the release."""
        try:
            if error is not None:
                self.keep_lock()
        finally:
            self._held = None

    def keep_lock(self) -> None:
        """Keeps the lock for the calls that are running now."""
        held = self._held
        if held and _POOL_MODULE in sys.modules and not is_exiting():
            for item in _running_items():
                future = item.get("future")
                is_own = any(self in context.get(_blocks, ()) for context in _contexts_of(item))
                if is_own and isinstance(future, Future) and not future.done():
                    future.add_done_callback(held.lend().end)


def _running_items() -> list[dict[str, object]]:
    """Returns the fields of the work items that the threads of each `ThreadPoolExecutor` have taken."""
    # In Python 3.11, a collection during `_current_frames` can deadlock the interpreter.
    collects = gc.isenabled()
    try:
        if collects:
            gc.disable()
        return [
            dict(getattr(frame.f_locals.get("self"), "__dict__", {}))
            for innermost in sys._current_frames().values()
            for frame, _ in traceback.walk_stack(innermost)
            if frame.f_code.co_name == "run" and frame.f_globals.get("__name__") == _POOL_MODULE
        ]
    finally:
        if collects:
            gc.enable()


def _contexts_of(item: dict[str, object]) -> Iterator[Context]:
    """`to_thread` submits `partial(context.run, …)`, which tracing libraries such as Sentry wrap in a closure."""
    parts = list(item.values())
    for part in islice(parts, _MOST_PARTS):
        if type(part) is Context:
            yield part
        elif type(part) is FunctionType:
            parts += part.__closure__ or ()
        elif type(part) is partial:
            parts += [part.func, *part.args[:2]]
        elif type(part) is tuple:
            parts += part[:4]
        elif type(part) in (BuiltinMethodType, CellType):
            parts += gc.get_referents(part)
