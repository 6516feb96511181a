"""One leader among many processes."""

from collections.abc import Callable
from functools import partial
from typing import cast

from . import _deadlock, _guard, _info, _native, _worker
from ._arguments import Duration, duration, optional, text
from ._block import Block
from ._connection import Connection
from ._context import Context
from ._errors import Deadlock
from ._guard import Leadership
from ._held import Held
from ._lock import Settings
from ._waiting import wait, wait_async
from ._worker import RESIGN_WITHIN, Worker


class Candidate(Context["Candidate"]):
    """Campaigns in the background, and again after each loss. `Election.spawn` creates it.

    It leaves the election at `resign`, at the end of `with candidate:`, or when the client is closed. A candidate
    without work also leaves when it is dropped.
    """

    def __init__(self, connection: Connection, candidate: _native.Candidate, worker: Worker | None = None) -> None:
        self._worker = worker
        self._connection = connection
        self._candidate = candidate
        self._seen: int | None = None
        connection.candidates.add(candidate)

    @property
    def held(self) -> Held | None:
        """The lock of the current term, if this candidate is the leader."""
        held = self._candidate.held()
        return Held(held) if held else None

    @property
    def is_leader(self) -> bool:
        """Whether this candidate is the leader now. This sends no request."""
        return self.held is not None

    @property
    def token(self) -> int | None:
        """The fencing token of the current term, if this candidate is the leader."""
        held = self.held
        return held.token if held else None

    def changed(self, wait_at_most: Duration | None = None) -> int | None:
        """Waits until `token` differs from this method's last result, or until the timeout, and returns `token`.

        Raises an `Error` if the candidate has left the election.
        """
        self._seen = cast(int | None, wait(self._changed(wait_at_most)))
        return self._seen

    async def changed_async(self, wait_at_most: Duration | None = None) -> int | None:
        """Like `changed`, for asyncio."""
        self._seen = cast(int | None, await wait_async(self._changed(wait_at_most)))
        return self._seen

    def _changed(self, wait_at_most: Duration | None) -> _native.Call:
        return self._candidate.changed(self._seen, optional(duration, "wait_at_most", wait_at_most))

    def resign(self, within: Duration = RESIGN_WITHIN) -> None:
        """Leaves the election. Stop the leader's work first, unless it is the `work` of `spawn`.

        That work sees `held.is_resigning`, and keeps the lock until it returns, but at most for `within`.

        When the call returns, a standby has also left the store's queue. During an outage, it logs a warning and
        returns after `op_timeout`, or after `within` if that is shorter. All calls of `resign`, `stop` and `close`
        share that `op_timeout`.
        """
        limit = duration("within", within)
        if self._worker:
            self._worker.stop(limit)
        else:
            wait(self._candidate.resign(limit))
        self._connection.candidates.discard(self._candidate)

    async def resign_async(self, within: Duration = RESIGN_WITHIN) -> None:
        """Like `resign`, for asyncio."""
        limit = duration("within", within)
        await (self._worker.stop_async(limit) if self._worker else wait_async(self._candidate.resign(limit)))
        self._connection.candidates.discard(self._candidate)

    def _keys(self) -> list[_deadlock.Key]:
        return []

    def _fill(self, block: Block, *, is_blocking: bool) -> None:
        self._candidate.fill(block.slot, RESIGN_WITHIN)
        self._connection.candidates.discard(self._candidate)

    def _target(self, slot: _native.Slot, result: _info.Json) -> "Candidate":
        return self


class Election:
    """An election, from `Locks.election`. An `address` is any text by which others find the leader."""

    def __init__(self, connection: Connection, settings: Settings) -> None:
        self._connection = connection
        self._key = settings.key
        self._lock = _native.LockSettings(*settings)

    def spawn(self, address: str, work: Callable[[Held], object] | None = None) -> Candidate:
        """Starts a candidate in the background. It belongs to this process, so call `spawn` after a fork.

        Each term calls `work` with the held lock: a plain function on a thread, an async one in a task of this loop.
        If it raises, the candidate logs a warning, resigns, backs off and campaigns again. If it returns although its
        lock is valid and it was not asked to resign, the candidate leaves the election with a warning.
        """
        address = text("address", address)
        if work is None:
            return Candidate(self._connection, self._connection.client().spawn(self._lock, address))
        _worker.check(work)
        candidate, runs = self._connection.client().spawn_leader(self._lock, address)
        return Candidate(self._connection, candidate, Worker(self._connection.key(self._key), runs, work))

    def campaign(self, address: str) -> Leadership:
        """Waits until this process is the leader, also through outages of the store."""
        return _guard.acquire(self._connection, partial(self._campaign, address, is_blocking=True), Leadership)

    async def campaign_async(self, address: str) -> Leadership:
        """Like `campaign`, for asyncio."""
        fill = partial(self._campaign, address, is_blocking=False)
        return await _guard.acquire_async(self._connection, fill, Leadership)

    def _campaign(self, address: str, slot: _native.Slot, *, is_blocking: bool) -> _native.Call:
        key = self._connection.key(self._key)
        if _deadlock.is_blocked(key, is_blocking=is_blocking):
            raise Deadlock(_deadlock.message(key))
        return self._connection.client().campaign(self._lock, text("address", address), slot)

    def leader(self) -> _info.Leader | None:
        """Asks the store for the current leader."""
        return _info.leader(wait(self._connection.client().leader(self._lock)))

    async def leader_async(self) -> _info.Leader | None:
        """Like `leader`, for asyncio."""
        return _info.leader(await wait_async(self._connection.client().leader(self._lock)))

    def __repr__(self) -> str:
        return f"<dlocks.Election {self._key!r}>"
