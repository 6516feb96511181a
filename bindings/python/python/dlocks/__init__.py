"""Distributed locks with fencing tokens, shared with Rust programs and the command `dlock`.

>>> import dlocks
>>> locks = dlocks.connect("memory:")
>>> with locks.lock("invoices/42", wait_at_most=5) as held:
...     held.is_valid
True

A Rust thread renews the locks, so they survive a C call that holds the GIL. Warnings go to the logger `dlocks`.

A wrong argument raises `TypeError` or `ValueError`. All other failures are subclasses of `Error`.

Forks:
    Held locks and candidates stay with the parent. If the parent has used the client, Python 3.12 and newer warn about
    threads at the fork. The child then gets `Unsupported` on ZooKeeper, and on any store if it closes all descriptors,
    as a daemon does. `connect` does not count as a use. Clients and locks can be pickled, but held locks can't.

Signals:
    Ctrl-C, or a signal handler that raises, ends a wait within about 50 ms. A `with` statement frees its lock wherever
    it is interrupted. `ExitStack` and `acquire` can't promise that. An exception that is sent to another thread, such
    as a worker's time limit, ends that thread's wait within two seconds.

Shutdown:
    When the interpreter exits, spawned jobs, leaders and shards on threads see `held.is_stopping` and finish their
    current work. But by then, Python rejects new work in a `ThreadPoolExecutor` or `ProcessPoolExecutor`, and since
    3.12 new threads too. If your work needs those, call `stop` or `resign` before the program ends.

    Then the clients are closed. If daemon threads still run, held locks are left to expire, because those threads may
    rely on them. Locks also expire after `os._exit`, after SIGTERM without a handler, and when uWSGI stops a worker
    during a request.

    If an asyncio loop is closed with unfinished tasks, their locks are freed. gevent never unwinds the greenlets of a
    thread that has ended, so kill them first, or they keep their locks.
"""

from . import _native
from ._arguments import Duration
from ._election import Candidate, Election
from ._errors import (
    Closed,
    Corrupt,
    Deadlock,
    Error,
    InvalidConfig,
    InvalidKey,
    LeaseLost,
    LostCause,
    OutOfAttempts,
    Paused,
    TimedOut,
    Unauthorized,
    Unavailable,
    Unexpected,
    Unsupported,
)
from ._guard import AllGuard, Leadership, LockGuard
from ._held import AllHeld, Held
from ._info import HolderInfo, JobHistory, JobPause, JobRun, Leader, LockInfo, WaiterInfo
from ._job import AlreadyDone, Job, JobOutcome, Ran, RunningElsewhere, SpawnedJob, current_job
from ._lock import AllLocks, AnyLock, Lock
from ._locks import Locks, connect
from ._shards import Shards, SpawnedShards

__version__: str = _native.VERSION
__all__ = [
    "AllGuard",
    "AllHeld",
    "AllLocks",
    "AlreadyDone",
    "AnyLock",
    "Candidate",
    "Closed",
    "Corrupt",
    "Deadlock",
    "Duration",
    "Election",
    "Error",
    "Held",
    "HolderInfo",
    "InvalidConfig",
    "InvalidKey",
    "Job",
    "JobHistory",
    "JobOutcome",
    "JobPause",
    "JobRun",
    "Leader",
    "Leadership",
    "LeaseLost",
    "Lock",
    "LockGuard",
    "LockInfo",
    "Locks",
    "LostCause",
    "OutOfAttempts",
    "Paused",
    "Ran",
    "RunningElsewhere",
    "Shards",
    "SpawnedJob",
    "SpawnedShards",
    "TimedOut",
    "Unauthorized",
    "Unavailable",
    "Unexpected",
    "Unsupported",
    "WaiterInfo",
    "connect",
    "current_job",
]
