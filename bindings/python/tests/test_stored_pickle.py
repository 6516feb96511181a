"""A task queue may keep a pickled client for longer than an upgrade takes."""

import pickle

# The commit 3d7fc341 wrote this for `connect("memory:pickled", prefix="billing", ttl=20, label="worker")`. The
# connection has five arguments.
STORED = (
    b"ccopy_reg\n_reconstructor\np0\n(cdlocks._locks\nLocks\np1\nc__builtin__\nobject\np2\nNtp3\nRp4\n(dp5\n"
    b"V_connection\np6\ncdlocks._connection\nConnection\np7\n(Vmemory:pickled\np8\nVbilling\np9\ncdatetime\n"
    b"timedelta\np10\n(I0\nI20\nI0\ntp11\nRp12\nNVworker\np13\ntp14\nRp15\nsb."
)


def test_stored_client_keeps_its_settings() -> None:
    with pickle.loads(STORED) as locks, locks.lock("k"):
        assert [holder.label for holder in locks.inspect("k").holders] == ["worker"]
