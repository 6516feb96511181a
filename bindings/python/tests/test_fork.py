import sys

import pytest

from support import eventually, finish, is_unused


@pytest.mark.each_store("zk")
def test_children_of_a_busy_parent_connect_again(python, counter):
    finish(
        python("""
        import counting, multiprocessing
        stop = threading.Event()
        def churn():
            while not stop.is_set():
                with counting.locks.lock("busy"):
                    pass
        for _ in range(3):
            threading.Thread(target=churn).start()
        children = [multiprocessing.get_context("fork").Process(target=counting.add_one) for _ in range(12)]
        for child in children:
            child.start()
        stop.set()
    """)
    )
    assert counter() == 12


@pytest.mark.each_store
def test_child_that_exits_inside_a_block_leaves_its_parents_locks(python):
    finish(
        python("""
        guard = locks.lock("other").acquire()
        with locks.lock("k") as held:
            if os.fork() == 0:
                assert held.lost_cause == guard.lost() == "forked"
                sys.exit()
            assert os.wait()[1] == 0
            assert locks.inspect("k").is_held and locks.inspect("other").is_held
        guard.release()
    """)
    )


def test_child_that_finishes_its_parents_block_learns_that_it_had_no_lock(python):
    process = python("""
        try:
            with locks.lock("k"):
                if os.fork():
                    os.wait()
        except dlocks.LeaseLost as error:
            print(error.lost_cause)
    """)
    assert finish(process) == "forked"


@pytest.mark.parametrize("store", ["local", "redis"])
@pytest.mark.parametrize(
    ("before", "outcome"), [("", "locked"), ("asyncio.run(locks.list_async())", "become a daemon")]
)
def test_daemon_that_reuses_all_descriptors_keeps_its_files(python, before, outcome):
    process = python(f"""
        {before}
        if os.fork():
            sys.exit(os.wait()[1] != 0)
        os.closerange(3, 1000)
        files = [(str(name), os.open(str(name), os.O_CREAT)) for name in range(25)]
        try:
            with locks.lock("k"):
                print("locked")
        except dlocks.Unsupported as error:
            print(error)
        assert all(os.path.samestat(os.stat(name), os.fstat(file)) for name, file in files)
    """)
    assert outcome in finish(process)


@pytest.mark.each_store
def test_children_can_use_a_client_that_their_parent_has_not_used(python):
    process = python("""
        import multiprocessing
        for _ in range(3):
            multiprocessing.get_context("fork").Process(target=locks.job("k", wait=True)(print), args=["ran"]).start()
    """)
    assert finish(process).split() == ["ran"] * 3


@pytest.mark.parametrize("store", ["local"])
def test_idle_child_does_not_keep_the_lock_of_its_dead_parent(locks, python):
    parent = python("""
        with locks.lock("k", ttl=3600):
            if os.fork() == 0:
                print("forked")
            time.sleep(3600)
    """)
    assert parent.stdout.readline() == "forked\n"
    parent.kill()
    eventually(lambda: is_unused(locks, "k"))


def test_connect_starts_no_thread_and_a_dropped_client_leaves_none(python):
    finish(
        python("""
        resources = lambda: (len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd")))
        locks.job("k", once_per="day")
        assert resources()[0] == 1
        locks.inspect("k")
        threads, files = resources()
        for _ in range(20):
            with dlocks.connect(os.environ["DLOCK_URL"]).lock("k"):
                pass
        eventually(lambda: resources()[0] <= threads and resources()[1] <= files)
    """)
    )


def test_pickled_lock_works_in_a_spawned_process_whose_label_names_the_script(start, tmp_path):
    (tmp_path / "billing.py").write_text("""
import dlocks, multiprocessing, os
def work(locks, lock):
    with lock:
        print(locks.inspect("k").holders[0].label.split(f" pid {os.getpid()} ")[1])
if __name__ == "__main__":
    locks = dlocks.connect(os.environ["DLOCK_URL"])
    multiprocessing.get_context("spawn").Process(target=work, args=(locks, locks.lock("k"))).start()
""")
    assert finish(start(sys.executable, "billing.py")) == "billing.py"
