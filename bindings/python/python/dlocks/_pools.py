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
        held = self._held
        self._held = None
        if held and error is not None:
            for future in self.running():
                future.add_done_callback(held.lend().end)

    def running(self) -> list[Future[object]]:
        """The calls that a thread is working on now."""
        if _POOL_MODULE not in sys.modules or is_exiting():
            return []
        return [
            future
            for item in _running_items()
            if isinstance(future := item.get("future"), Future)
            and not future.done()
            and any(self in context.get(_blocks, ()) for context in _contexts_of(item))
        ]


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
