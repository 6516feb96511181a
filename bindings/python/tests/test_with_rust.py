"""Python, a Rust program and the command share their locks."""

import pytest

import dlocks
from support import PROGRAMS, finish, is_unused

PEER = PROGRAMS / "dlock-python-peer"
ADD_ONE = 'read sum fence <counter && [ "$DLOCK_TOKEN" -gt "$fence" ] && echo $((sum + 1)) "$DLOCK_TOKEN" >counter'


@pytest.mark.each_store
def test_fenced_counter_is_exact(locks, start, python, counter):
    with locks.lock("counter"):
        writers = [python("import counting\nprint()\nfor _ in range(25): counting.add_one()") for _ in range(3)]
        for writer in writers:
            writer.stdout.readline()
        writers.append(start(PEER, "count", "25"))
        commands = [start(PROGRAMS / "dlock", "run", "counter", "--", "sh", "-c", ADD_ONE) for _ in range(10)]
    for writer in writers:
        finish(writer)
    assert [command.wait() for command in commands] == [0] * 10
    assert counter() == 110


@pytest.mark.each_store("zk")
def test_ticket_passes_from_rust_to_python_and_back(locks, start):
    ticket = finish(start(PEER, "ticket", "import"))
    assert locks.lock("import").try_acquire() is None
    locks.renew_ticket(ticket, 300)
    with locks.adopt(ticket) as guard:
        back = guard.into_ticket(300)
    with pytest.raises(dlocks.LeaseLost):
        locks.adopt(ticket)
    assert locks.lock("import").try_acquire() is None
    assert int(finish(start(PEER, "adopt", back))) > guard.token
    assert is_unused(locks, "import")
