"""One run of a `with` or `async with` block under a lock."""

import asyncio
import weakref
from collections.abc import Coroutine

from . import _log
from ._errors import Error, LeaseLost
from ._native import Call, Slot
from ._pools import PoolCalls
from ._waiting import asyncio_dispatcher, wait, wait_async

# By this many seconds after its cancellation, a block has also cancelled its calls that wait for a thread.
_CANCELLED_WITHIN = 0.1


class _LossWatch:
    """Cancels the current task when its lock is lost, as `asyncio.timeout` does when its time is up."""

    def __init__(self, slot: Slot, task: asyncio.Task[object], pool_calls: PoolCalls) -> None:
        self._slot = slot
        self._pool_calls = pool_calls
        self._task = task
        self._earlier_cancellations = task.cancelling()
        self._has_ended = False
        self._has_cancelled = False
        self._held = slot.held()
        self._lost = slot.ended()
        self._dispatcher = asyncio_dispatcher()
        self._dispatcher.callbacks[id(self._lost)] = self._poll
        # The loop polls only while the task is suspended, so a cancellation always arrives inside the block.
        self._next_step = task.get_loop().call_soon(self._poll)
        self._on_close = self._dispatcher.when_closed(self._end_stranded_task)

    def _end_stranded_task(self, _: object) -> None:
        """Does now what the garbage collector might never do: runs the task's cleanup, and then frees its lock."""
        if self._slot.is_filled() and self._task.get_loop().is_closed() and not self._task.done():
            try:
                if coroutine := self._task.get_coro():
                    coroutine.close()
            finally:
                self._slot.abandon()

    def _poll(self) -> None:
        if not self._has_ended and self._lost.poll(self._dispatcher.bell, id(self._lost)):
            self._has_ended = True
            self._has_cancelled = self._slot.is_filled() and self._task.cancel()
            self._next_step = self._task.get_loop().call_later(_CANCELLED_WITHIN, self.keep_run_only_for_threads)

    def is_loop_running(self) -> bool:
        return self._task.get_loop().is_running()

    def keep_run_only_for_threads(self) -> None:
        """Lets the lock of a leader, a shard or a spawned job end before its block does, unless a thread works."""
        if not self._pool_calls.running():
            self._slot.keep_run(False)

    def stop(self, error: BaseException | None) -> None:
        """Raises `LeaseLost` if the loss alone has cancelled the block."""
        self._on_close = None
        self._next_step.cancel()
        self._dispatcher.callbacks.pop(id(self._lost), None)
        self._lost.cancel()
        is_only_cause = self._has_cancelled and self._task.uncancel() <= self._earlier_cancellations
        if is_only_cause and isinstance(error, asyncio.CancelledError):
            self._slot.abandon()
            self._held.check()


class Block:
    """Ends the lock in `slot` according to how the block has ended."""

    def __init__(self) -> None:
        self.slot = Slot()
        # The loop owns the watch. An open block is never collected, and must not keep its task and loop alive.
        self._watch: weakref.ref[_LossWatch] | None = None
        self._finishing: weakref.ref[object] | None = None
        self._pool_calls: PoolCalls | None = None

    def begin_async(self) -> None:
        task = asyncio.current_task()
        if task and self.slot.is_filled():
            self._pool_calls = PoolCalls(self.slot.held())
            self._watch = weakref.ref(_LossWatch(self.slot, task, self._pool_calls))
            self.slot.keep_run(True)

    def stop_keeping_run_if_stranded(self) -> None:
        """A loop that has stopped won't end its block, so a shutdown must not wait for that end."""
        if self._watch and (watch := self._watch()) and not watch.is_loop_running():
            watch.keep_run_only_for_threads()

    def leave(self, error: BaseException | None) -> None:
        try:
            wait(self._ending(error))
        except Error as failure:
            _report(failure, error)

    def leave_async(self, error: BaseException | None) -> Coroutine[None, None, None]:
        if self._pool_calls:
            self._pool_calls.end(error)
        if self._watch and (watch := self._watch()):
            watch.stop(error)
        if isinstance(error, GeneratorExit):
            # A coroutine that is being closed must not await, and its loop may be gone.
            self.slot.abandon()
            return self._finish(None, error)
        ending = self._ending(error)
        try:
            # Take the guard out of the slot now, because the statement lets go before it awaits the result.
            ending.poll(asyncio_dispatcher().bell, id(ending))
            finishing = self._finish(ending, error)
            # A release continues in the background only once its call is dropped, and a traceback may keep the call.
            self._finishing = weakref.ref(finishing, ending.cancel)
            return finishing
        except BaseException:
            ending.cancel()
            raise

    async def _finish(self, ending: Call | None, error: BaseException | None) -> None:
        if ending:
            try:
                await wait_async(ending)
            except Error as failure:
                _report(failure, error)

    def _ending(self, error: BaseException | None) -> Call:
        if error is None:
            return self.slot.release()
        # Even `sys.exit(0)` is no success, because signal handlers call it in the middle of the work.
        # The store gets only the exception's class, because its text could contain a secret.
        return self.slot.give_up(type(error).__name__, isinstance(error, Exception))


def looks_successful(error: BaseException) -> bool:
    """Whether this exception would end the program with the status 0."""
    return isinstance(error, SystemExit) and (error.code is None or (isinstance(error.code, int) and error.code == 0))


def _report(failure: Error, error: BaseException | None) -> None:
    """Like Rust's `run`: the block's own error comes first, and a release that fails does not undo finished work."""
    if not isinstance(failure, LeaseLost):
        _log.logger.warning("the block has ended, but its lock may stay held until it expires: %s", failure)
    # A forked child may leave its parent's block with `sys.exit()`.
    elif error is None or (looks_successful(error) and failure.lost_cause != "forked"):
        raise failure
    elif not isinstance(error, LeaseLost):
        error.add_note(str(failure))
