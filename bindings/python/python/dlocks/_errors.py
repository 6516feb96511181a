"""One exception class for each `ErrorKind` of the Rust library."""

import json
from typing import Literal, TypeAlias

from . import _info

LostCause: TypeAlias = Literal["expired", "revoked", "session_ended", "max_hold", "released", "forked"]


class Error(Exception):
    """The base of all errors of this package.

    Attributes:
        is_retryable: Whether the same call may succeed later.
        lost_cause: For `LeaseLost`, why the lock was lost.
        lock_info: For `TimedOut`, who held the lock.
    """

    is_retryable: bool = False
    lost_cause: LostCause | None = None
    lock_info: _info.LockInfo | None = None


class InvalidConfig(Error, ValueError):
    """A setting is not valid, such as a URL, a TTL or a ticket."""


class InvalidKey(Error, ValueError):
    """A key is empty, too long or contains a control character."""


class Unsupported(Error):
    """The store does not support the requested feature."""


class Unauthorized(Error):
    """The store rejected the credentials, or the user lacks a permission."""


class Unavailable(Error):
    """The store did not respond, or can't serve requests at the moment."""


class TimedOut(Error, TimeoutError):
    """The call did not get the lock within `wait_at_most`."""


class LeaseLost(Error):
    """The lock is no longer held, so another client may have it."""


class Corrupt(Error):
    """The store has unreadable data under this key. The data was not changed."""


class Closed(Error):
    """The client was closed, or the object belongs to the parent of this process."""


class Deadlock(Error):
    """The call would wait indefinitely for a lock that an open block of the same thread or task holds."""


class OutOfAttempts(Error):
    """The job has used all its `attempts` for this period or id, without a success."""


class Paused(Error):
    """The job is paused, so it has not run. `Job.resume` ends the pause."""


class Unexpected(Error):
    """Any other error."""


_BY_KIND = {kind.__name__: kind for kind in Error.__subclasses__()}


def from_native(kind: str, message: str, is_retryable: bool, cause: LostCause | None, info: str | None) -> Error:
    """Builds the exception that the native module raises."""
    error = _BY_KIND.get(kind, Unexpected)(message)
    error.is_retryable = is_retryable
    error.lost_cause = cause
    error.lock_info = _info.lock_info(json.loads(info)) if info else None
    return error
