"""Threads and greenlets that don't let others run."""

import pytest

import dlocks
from support import PATIENCE, finish

PATCH = "from gevent import monkey; monkey.patch_all()"
# `PyDLL` keeps the GIL, here until the test closes the input.
HOLD_GIL = "ctypes.PyDLL(None).getchar()"


def test_lock_outlives_its_ttl_while_a_c_call_holds_the_gil(locks, python):
    variants = {"plain": ("", ""), "gevent": (PATCH, ""), "closed": ("", "locks.close();")}
    holders = [
        python(f"with locks.lock({key!r}, ttl=4): {inside} print('held'); {HOLD_GIL}", first)
        for key, (first, inside) in variants.items()
    ]
    assert [holder.stdout.readline() for holder in holders] == ["held\n"] * 3
    with pytest.raises(dlocks.TimedOut):
        locks.any(variants, wait_at_most=6).acquire()
    for holder in holders:
        finish(holder)
    assert locks.list() == []


def test_max_hold_frees_the_lock_of_a_hung_interpreter(locks, python):
    holder = python(f"with locks.lock('k', ttl=2, max_hold=0.2): print('held'); {HOLD_GIL}")
    assert holder.stdout.readline() == "held\n"
    with locks.lock("k", wait_at_most=PATIENCE):
        assert "LeaseLost" in holder.communicate()[1]


@pytest.mark.parametrize("first", ["", PATCH], ids=["unpatched", "patched"])
def test_greenlets_take_turns_and_killed_ones_leave_nothing(python, first):
    code = """
        import gevent
        lock = locks.lock("k", ttl=3600)
        total = 0
        def add_one():
            global total
            with lock:
                seen = total
                gevent.sleep(0.001)
                total = seen + 1
        with lock:
            greenlets = [gevent.spawn(add_one) for _ in range(40)]
            gevent.sleep(0.01)
            gevent.killall(greenlets[:10])
        gevent.wait()
        eventually(lambda: is_unused(locks, "k"))
        print(total)
    """
    assert finish(python(code, first)) == "30"


def test_patched_process_can_fork_after_its_first_use(python, counter):
    code = """
        import counting, gevent
        counting.add_one()
        child = os.fork()
        gevent.joinall([gevent.spawn(counting.add_one) for _ in range(10)], raise_error=True)
        if child:
            assert os.waitpid(child, 0)[1] == 0
    """
    finish(python(code, PATCH))
    assert counter() == 21


def test_destroyed_hubs_leave_no_descriptors_and_waiters_and_allow_a_fork(python):
    code = """
        import gevent
        def use_hub(leaves_waiter):
            hub = gevent.get_hub()
            if leaves_waiter:
                gevent.spawn(locks.lock("k").acquire)
            eventually(lambda: bool(locks.inspect("k").waiters) == leaves_waiter or gevent.sleep(0.001))
            hub.destroy()
        def on_thread(leaves_waiter=False):
            thread = threading.Thread(target=use_hub, args=[leaves_waiter])
            thread.start()
            thread.join()
        with locks.lock("k"):
            on_thread(leaves_waiter=True)
            on_thread()
        files = len(os.listdir("/proc/self/fd"))
        for _ in range(20):
            on_thread()
        assert len(os.listdir("/proc/self/fd")) < files + 10
        if os.fork():
            assert os.wait()[1] == 0
    """
    finish(python(code))
