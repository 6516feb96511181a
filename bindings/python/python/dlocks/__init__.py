"""Distributed locks with fencing tokens, shared with Rust programs and the command `dlock`.

>>> import dlocks
>>> locks = dlocks.connect("memory:")
>>> with locks.lock("invoices/42", wait_at_most=5) as held:
...     held.is_valid
True

A Rust thread renews the locks, so they survive a C call that holds the GIL. Warnings go to the logger `dlocks`.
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
    TimedOut,
    Unauthorized,
    Unavailable,
    Unexpected,
    Unsupported,
)
from ._guard import AllGuard, Leadership, LockGuard
from ._held import AllHeld, Held
from ._info import HolderInfo, JobHistory, JobRun, Leader, LockInfo, WaiterInfo
from ._job import AlreadyDone, Job, JobOutcome, Ran, RunningElsewhere, SpawnedJob, current_job
from ._lock import AllLocks, AnyLock, Lock
from ._locks import Locks, connect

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
    "Ran",
    "RunningElsewhere",
    "SpawnedJob",
    "TimedOut",
    "Unauthorized",
    "Unavailable",
    "Unexpected",
    "Unsupported",
    "WaiterInfo",
    "connect",
    "current_job",
]
