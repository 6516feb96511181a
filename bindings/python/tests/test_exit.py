import pytest

from support import PATIENCE, eventually, finish, is_unused


def test_unused_guard_keeps_its_lock_with_a_warning_until_the_exit(locks, python):
    process = python("locks.lock('k', ttl=3600).acquire()\nsys.stdin.read()")
    assert "the guard of 'k' was dropped without release()" in process.stderr.readline()
    assert locks.lock("k").try_acquire() is None
    finish(process)
    assert is_unused(locks, "k")


def test_exit_is_clean_with_busy_threads(python):
    code = """
        busy = threading.Barrier(5)
        def churn():
            for turn in range(10**9):
                with locks.lock(str(os.getpid())):
                    pass
                if turn == 3:
                    busy.wait()
        for _ in range(4):
            threading.Thread(target=churn, daemon=True).start()
        busy.wait()
    """
    assert [finish(process) for process in [python(code) for _ in range(8)]] == [""] * 8


@pytest.mark.each_store
def test_daemon_thread_keeps_its_locks_as_long_as_the_process_lives(locks, python):
    process = python(
        """
        inside = threading.Event()
        def work():
            guard = locks.lock("guard").acquire()
            with locks.lock("block"):
                inside.set()
                time.sleep(3600)
        threading.Thread(target=work, daemon=True).start()
        inside.wait()
        """,
        first="import atexit; atexit.register(lambda: (print('exiting'), sys.stdin.read()))",
    )
    assert process.stdout.readline() == "exiting\n"
    assert locks.any(["guard", "block"]).try_acquire() is None
    finish(process)


def test_teardown_releases_nothing_that_a_daemon_thread_could_use(locks, python):
    finish(
        python("""
        guard = locks.lock("k", ttl=3600).acquire()
        candidate = locks.election("leader", ttl=3600).spawn("here")
        candidate.changed()
        threading.Thread(target=time.sleep, args=[3600], daemon=True).start()
    """)
    )
    assert locks.any(["k", "leader"]).try_acquire() is None


@pytest.mark.parametrize("enter", ["stack.enter_context(lock)", "lock.__enter__()"])
def test_daemon_thread_keeps_a_lock_that_it_has_entered_by_a_call(locks, python, enter):
    code = f"""
        import contextlib, functools
        lock = locks.lock("k", ttl=3600)
        inside = threading.Event()
        def work(modules):
            with contextlib.ExitStack() as stack:
                {enter}
                inside.set()
                time.sleep(3600)
        # The teardown clears the globals of each module that is still referenced, as by a reloader.
        threading.Thread(target=work, args=[list(sys.modules.values())], daemon=True).start()
        inside.wait()
        # Gives a release in the background the time to reach the store.
        sys.slow_teardown = type("Slow", (), dict(__del__=staticmethod(functools.partial(time.sleep, 1))))()
    """
    finish(python(code))
    assert locks.inspect("k").is_held


def test_thread_that_threading_has_not_started_keeps_its_guard(locks, python):
    finish(
        python("""
        import _thread
        inside = threading.Event()
        def work():
            guard = locks.lock("k", ttl=3600).acquire()
            inside.set()
            time.sleep(3600)
        _thread.start_new_thread(work, ())
        inside.wait()
    """)
    )
    assert locks.inspect("k").is_held


@pytest.mark.parametrize("first", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"])
def test_neither_the_log_thread_nor_a_greenlet_keeps_a_guard_at_the_exit(locks, python, first):
    code = """
        import logging
        logged = threading.Event()
        logging.getLogger("dlocks").addFilter(lambda record: logged.set())
        guard = locks.lock("k", ttl=3600).acquire()
        lost = locks.lock("other", max_hold=0.01).acquire()
        eventually(logged.is_set)
        if "gevent" in sys.modules:
            threading.Thread(target=time.sleep, args=[3600], daemon=True).start()
    """
    finish(python(code, first))
    assert is_unused(locks, "k")


def test_exit_waits_for_a_warning_that_is_being_written(python):
    code = """
        import logging
        taken = threading.Event()
        def stall(record):
            taken.set()
            time.sleep(0.5)
            return True
        logging.getLogger("dlocks").addFilter(stall)
        lost = locks.lock("k", max_hold=0.01).acquire()
        taken.wait()
    """
    assert "max_hold" in python(code).communicate(timeout=PATIENCE)[1]


def test_thread_of_a_stopped_job_keeps_no_guard_at_the_exit(locks, python):
    code = """
        served = threading.Event()
        run = threading.Thread.run
        threading.Thread.run = lambda thread: (run(thread), served.set(), time.sleep(3600))
        guard = locks.lock("k", ttl=3600).acquire()
        locks.job("job", schedule="0 0 29 2 *").spawn(repr).stop()
        served.wait()
    """
    finish(python(code))
    assert is_unused(locks, "k")


def test_waiting_daemon_thread_leaves_the_queue(locks, python):
    with locks.lock("k"):
        process = python("threading.Thread(target=locks.lock('k').acquire, daemon=True).start()\nsys.stdin.read()")
        eventually(lambda: locks.inspect("k").waiters)
        finish(process)
        assert not locks.inspect("k").waiters


def test_leader_resigns_and_a_later_exit_handler_can_lock(python):
    process = python(
        "candidate = locks.election('k').spawn('here')\ncandidate.changed()",
        first="import atexit; atexit.register(lambda: print(locks.job('k').run(lambda held: 7)))",
    )
    assert finish(process) == "Ran(value=7)"
