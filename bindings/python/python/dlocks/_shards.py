"""Numbered parts of some work, which the living replicas share."""

from collections.abc import Callable
from contextlib import suppress
from typing import cast

from . import _deadlock, _info, _native, _worker
from ._arguments import Duration, duration, optional, text, wrong_type
from ._block import Block
from ._connection import Connection
from ._context import Context
from ._errors import Closed
from ._held import Held
from ._shard_worker import ShardWorker
from ._waiting import wait, wait_async
from ._worker import RESIGN_WITHIN


class SpawnedShards(Context["SpawnedShards"]):
    """A replica that works on its shards in the background. `Shards.spawn` creates it.

    It gives up its shards at `resign`, at the end of `with shards:`, or when the client is closed, but not when it is
    dropped.
    """

    def __init__(self, connection: Connection, key: str, shards: _native.SpawnedShards, worker: ShardWorker) -> None:
        self._key = key
        self._worker = worker
        self._connection = connection
        self._shards = shards
        self._seen: list[int] = []
        connection.candidates.add(shards)

    @property
    def owned(self) -> list[int]:
        """The shards that this replica owns now, in ascending order. This sends no request."""
        return self._shards.owned()

    def held(self, shard: int) -> Held | None:
        """Returns the lock of a shard, if this replica owns it."""
        if isinstance(shard, bool) or not isinstance(shard, int):
            raise wrong_type("shard", "an int", shard)
        held = self._shards.held(shard) if 0 <= shard < _native.ShardSettings.MAX_COUNT else None
        return Held(held) if held else None

    def changed(self, wait_at_most: Duration | None = None) -> list[int]:
        """Waits until `owned` differs from this method's last result, or until the timeout, and returns `owned`.

        Raises an `Error` if the replica has left.
        """
        self._seen = cast(list[int], wait(self._changed(wait_at_most)))
        return self._seen.copy()

    async def changed_async(self, wait_at_most: Duration | None = None) -> list[int]:
        """Like `changed`, for asyncio."""
        self._seen = cast(list[int], await wait_async(self._changed(wait_at_most)))
        return self._seen.copy()

    def _changed(self, wait_at_most: Duration | None) -> _native.Call:
        return self._shards.changed(self._seen, optional(duration, "wait_at_most", wait_at_most))

    def resign(self, within: Duration = RESIGN_WITHIN) -> None:
        """Leaves the shards to the other replicas.

        The work sees `held.is_resigning`, and keeps each shard until it returns, but at most for `within`. During an
        outage, all calls of `resign`, `stop` and `close` together wait for about one `op_timeout` more.
        """
        self._worker.stop(duration("within", within))
        self._connection.candidates.discard(self._shards)

    async def resign_async(self, within: Duration = RESIGN_WITHIN) -> None:
        """Like `resign`, for asyncio."""
        await self._worker.stop_async(duration("within", within))
        self._connection.candidates.discard(self._shards)

    def _keys(self) -> list[_deadlock.Key]:
        return []

    def _fill(self, block: Block, *, is_blocking: bool) -> None:
        self._shards.fill(block.slot, RESIGN_WITHIN)
        self._connection.candidates.discard(self._shards)

    def _target(self, slot: _native.Slot, result: _info.Json) -> "SpawnedShards":
        return self

    def __repr__(self) -> str:
        with suppress(Closed):
            return f"<dlocks.SpawnedShards {self._key!r} owned={self.owned}>"
        return f"<dlocks.SpawnedShards {self._key!r} of the parent process>"


class Shards:
    """Shards, from `Locks.shards`."""

    def __init__(self, connection: Connection, key: str, settings: _native.ShardSettings) -> None:
        self._connection = connection
        self._key = key
        self._settings = settings

    def spawn(self, name: str, work: Callable[[int, Held], object]) -> SpawnedShards:
        """Joins the replicas in the background. The replica belongs to this process, so call `spawn` after a fork.

        It calls `work` with the number and the lock of each shard that it owns: a plain function on a thread per
        shard, an async one in a task of this loop. `name` is what `dlock ls` shows as the owner, and replicas may
        share it. Nothing can stop a thread, so a plain function must return once `held.is_resigning` is true.

        Work that returns is called again, at most twice a second. If it raises, the replica logs a warning, backs off
        and tries again. After three failures in a row, it leaves that shard to the other replicas for a while.
        """
        self._connection.config.check_shards(self._settings, text("name", name))
        _worker.check(work, takes_shard=True)
        shards, runs = self._connection.client().spawn_shards(self._settings, name)
        worker = ShardWorker(self._connection.key(self._key), runs, work)
        return SpawnedShards(self._connection, self._key, shards, worker)

    def __repr__(self) -> str:
        return f"<dlocks.Shards {self._key!r}>"
