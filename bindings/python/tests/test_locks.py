import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta

import pytest
import redis

import dlocks
from support import PATIENCE, break_lock, eventually, is_unused, server


@pytest.mark.each_store
def test_timeout_says_who_holds_the_lock(locks):
    with locks.lock("k", label="me") as held, pytest.raises(dlocks.TimedOut) as raised:
        locks.lock("k", wait_at_most=timedelta(0)).acquire()
    (holder,) = pickle.loads(pickle.dumps(raised.value)).lock_info.holders
    assert holder.token == held.token
    assert held.lost_cause == "released"


def test_readers_exclude_a_writer_and_permits_are_counted(locks):
    reader = locks.lock("k", shared=True)
    permit = locks.lock("p", permits=2, label="me")
    with reader, reader as held, permit, permit:
        assert held.fence_floor <= held.token
        assert locks.any(["k", permit]).try_acquire() is None
        assert [(holder.mode, holder.label) for holder in locks.inspect("p").holders] == [("permit", "me")] * 2
    assert locks.list() == []


def test_all_and_any(locks):
    with locks.all(["b", locks.lock("a", shared=True)], ttl=600) as held, locks.any(["a", "b", "c"]) as free:
        assert list(held) == ["a", "b"]
        assert held["b"].token == locks.inspect("b").holders[0].token
        assert held["a"].remaining > timedelta(seconds=30)
        assert free.name == "c"
        assert locks.all(["c", "d"]).try_acquire() is None
    with locks.all([]) as nothing:
        assert nothing.lost(0) is None
    assert locks.list() == []


def test_block_that_ends_out_of_order_on_another_thread_releases_its_own_permit(locks):
    lock = locks.lock("k", permits=3)

    @contextmanager
    def block():
        with lock as held:
            yield held

    blocks = [block() for _ in range(3)]
    permits = [one.__enter__() for one in blocks]
    with ThreadPoolExecutor() as pool:
        pool.submit(blocks[1].__exit__, None, None, None).result()
    assert [held.is_valid for held in permits] == [True, False, True]


def test_exit_stacks_of_several_threads_release_their_own_permits(locks):
    lock = locks.lock("k", permits=4)
    together = threading.Barrier(4)

    def work(_):
        with ExitStack() as stack:
            held = stack.enter_context(lock)
            together.wait(PATIENCE)
            held.check()
        return held.is_valid

    with ThreadPoolExecutor(4) as pool:
        assert not any(pool.map(work, range(40)))


@pytest.mark.parametrize("mode", [{"permits": 3}, {"shared": True}])
def test_exit_stacks_of_one_thread_release_their_own_permits(memory, mode):
    lock = memory.lock("k", **mode)
    first, second = ExitStack(), ExitStack()
    permits = [lock.__enter__(), first.enter_context(lock), second.enter_context(lock)]
    first.close()
    assert [held.is_valid for held in permits] == [True, False, True]
    lock.__exit__(None, None, None)
    assert [held.is_valid for held in permits] == [False, False, True]
    second.close()
    assert is_unused(memory, "k")


def test_exit_from_a_lookup_on_the_object_ends_its_own_block(memory):
    """`ExitStack` does this since Python 3.15."""
    gpus = memory.any(["gpu/0", "gpu/1"])

    def enter():
        leave = gpus.__exit__
        return gpus.__enter__(), leave

    (first, leave_first), (second, leave_second) = enter(), enter()
    with ThreadPoolExecutor() as pool:
        pool.submit(leave_first, None, None, None).result()
    assert [first.is_valid, second.is_valid] == [False, True]
    del leave_second
    assert second.is_valid
    gpus.__exit__(None, None, None)
    assert not second.is_valid


def test_exit_by_hand_leaves_the_statement_of_another_thread_alone(memory):
    lock = memory.lock("k")
    with lock as held, ThreadPoolExecutor() as pool:
        with pytest.raises(RuntimeError, match="has not entered"):
            pool.submit(lambda: lock.__exit__(None, None, None)).result()
        assert held.is_valid


def test_exit_stacks_can_be_closed_on_another_thread(memory):
    lock = memory.lock("k", permits=2)
    together = threading.Barrier(2)

    def enter(_):
        with ExitStack() as stack:
            held = stack.enter_context(lock)
            together.wait(PATIENCE)
            return stack.pop_all(), held

    with ThreadPoolExecutor(2) as pool:
        entered = list(pool.map(enter, range(2)))
    for stack, held in entered:
        assert held.is_valid
        stack.close()
        assert not held.is_valid


def test_lock_outlives_a_stack_that_was_dropped_with_pop_all(memory):
    lock = memory.lock("k")
    with ExitStack() as stack:
        held = stack.enter_context(lock)
        stack.pop_all()
    assert held.is_valid
    lock.__exit__(None, None, None)
    assert not held.is_valid


def test_methods_can_be_called_by_hand(locks):
    lock = locks.lock("k")
    assert hasattr(lock, "__exit__")
    held = lock.__enter__()
    assert hasattr(lock, "__exit__")
    assert held.is_valid
    lock.__exit__(None, None, None)
    assert is_unused(locks, "k")
    with pytest.raises(RuntimeError, match="has not entered"):
        lock.__exit__(None, None, None)


def test_second_block_of_a_guard_is_refused_and_releases_nothing(locks):
    with locks.lock("k").acquire() as guard:
        with pytest.raises(RuntimeError, match="already"), guard:
            pass
        assert guard.is_valid
    guard.release()
    with pytest.raises(dlocks.LeaseLost), guard:
        pass


@pytest.mark.parametrize("settings", [{"at_least": 600}, {"shared": True}, {"permits": 2}])
def test_refused_ticket_counts_as_a_loss(memory, settings):
    guard = memory.lock("k", **settings).acquire()
    with pytest.raises(dlocks.LeaseLost), guard, pytest.raises(dlocks.InvalidConfig):
        guard.into_ticket(600)
    eventually(lambda: is_unused(memory, "k"))


def test_loss_is_signalled_logged_and_raised(memory, caplog):
    guard = memory.lock("invoices", ttl=3).acquire()
    assert guard.lost(0.01) is None
    break_lock(memory, "invoices")
    assert guard.lost() == "revoked"
    (record,) = eventually(lambda: [one for one in caplog.records if "invoices" in one.getMessage()][:1])
    assert (record.name, record.levelname) == ("dlocks", "WARNING")
    for call in (guard.check, guard.release, lambda: guard.extend_max_hold(1)):
        with pytest.raises(dlocks.LeaseLost):
            call()


def test_loss_does_not_replace_the_error_of_the_block(memory):
    def work():
        with memory.lock("k", max_hold=0.01) as held:
            raise KeyError(held.lost())

    with pytest.raises(KeyError, match="max_hold") as raised:
        work()
    assert '"k"' in raised.value.__notes__[0]


@pytest.mark.parametrize(("code", "error"), [(None, dlocks.LeaseLost), (0, dlocks.LeaseLost), (1, SystemExit)])
def test_block_can_exit_only_with_a_failure_after_a_loss(memory, code, error):
    def work():
        with memory.lock("k", max_hold=0.01) as held:
            held.lost()
            raise SystemExit(code)

    with pytest.raises(error):
        work()


def test_at_least_keeps_the_lock_only_after_a_success(locks):
    lock = locks.lock("k", at_least=600, wait_at_most=0)
    with suppress(KeyError), lock:
        raise KeyError
    with lock as held:
        held.cancel_at_least()
    with lock:
        pass
    assert lock.try_acquire() is None


@pytest.mark.each_store
def test_close_releases_guards_but_spares_a_running_block(url, locks):
    own = dlocks.connect(url)
    guard = own.lock("guard").acquire()
    with own.lock("block"):
        own.close()
        assert [info.key for info in locks.list()] == ["block"]
    assert locks.list() == []
    with pytest.raises(dlocks.LeaseLost):
        guard.release()
    with pytest.raises(dlocks.Closed):
        own.inspect("k")


def test_candidate_campaigns_again_after_a_loss_and_leaves_when_dropped(memory):
    election = memory.election("k")
    with election.campaign("first"):
        candidate = election.spawn("second")
        assert candidate.changed(0.01) is None
        assert not candidate.is_leader
    token = candidate.changed()
    assert (election.leader().address, candidate.token) == ("second", token)
    break_lock(memory, "k")
    assert (candidate.changed() or candidate.changed()) > token
    del candidate
    eventually(lambda: election.leader() is None)


def test_redis_py_and_dlocks_exclude_each_other(server_url):
    with redis.Redis.from_url(server_url("redis")) as client, dlocks.connect(server_url("redis")) as locks:
        with client.lock("theirs", timeout=600):
            assert locks.lock("theirs").try_acquire() is None
            assert locks.inspect("theirs").is_held
        with locks.lock("ours"):
            assert not client.lock("ours").acquire(blocking=False)


def test_blocks_that_end_in_an_outage_keep_their_own_error(caplog):
    with ExitStack() as servers:
        own = dlocks.connect(servers.enter_context(server("redis")), op_timeout=2)
        _guard = own.lock("guard", ttl=3600).acquire()

        def work():
            with own, own.election("k", ttl=3600).spawn("here") as candidate:
                candidate.changed()
                servers.close()
                raise KeyError

        with pytest.raises(KeyError):
            work()
    assert "the block has ended, but" in caplog.text
    assert "the client is closed, but" in caplog.text
