import signal
import threading

import pytest

from dlocks import _waiting
from support import eventually, finish, is_unused


@pytest.mark.parametrize("wait", ["lock.acquire()", "with lock: pass", "asyncio.run(lock.acquire_async())"])
def test_ctrl_c_ends_a_wait_and_leaves_the_queue(locks, python, wait):
    with locks.lock("k"):
        waiter = python(f"signal.signal(signal.SIGINT, signal.default_int_handler)\nlock = locks.lock('k')\n{wait}")
        eventually(lambda: locks.inspect("k").waiters)
        waiter.send_signal(signal.SIGINT)
        assert waiter.communicate()[1].endswith("KeyboardInterrupt\n")
        assert not locks.inspect("k").waiters


def test_handler_that_raises_anywhere_leaves_no_lock_even_if_its_traceback_is_kept(python):
    finish(
        python("""
        lock = locks.lock("k", ttl=3600, wait_at_most=60)
        stop = threading.Event()
        def share():
            while not stop.wait(0.002):
                with lock as held:
                    held.check()
        locks.inspect("k")
        threading.Thread(target=share, daemon=True).start()
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        kept = []
        while len(kept) < 1500:
            try:
                signal.setitimer(signal.ITIMER_REAL, (1 + len(kept) % 1000) * 1e-6)
                while True:
                    with lock:
                        pass
            except KeyboardInterrupt as interrupt:
                kept.append(interrupt)
        stop.set()
        eventually(lambda: is_unused(locks, "k"))
    """)
    )


@pytest.mark.parametrize("use", ["block()", "job()", "asyncio.run(async_block())"])
def test_interrupt_at_each_call_of_the_package_leaves_no_lock(python, use):
    process = python(f"""
        import itertools, logging, warnings
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        logging.getLogger("dlocks").addFilter(lambda record: "the job was cancelled" not in record.getMessage())
        locks = dlocks.connect("memory:")
        lock = locks.lock("k", ttl=3600)
        def block():
            with lock:
                pass
        async def async_block():
            async with lock:
                pass
        job = locks.job(lock)(lambda: None)
        def interrupt(frame, event, _):
            if event in ("call", "c_return") and frame.f_globals["__name__"].startswith("dlocks."):
                if next(steps) == len(kept):
                    raise KeyboardInterrupt
        block()
        kept = []
        while True:
            steps = itertools.count()
            try:
                sys.setprofile(interrupt)
                {use}
                sys.setprofile(None)
                break
            except KeyboardInterrupt as error:
                kept.append(error)
            eventually(lambda: is_unused(locks, "k"))
        print(len(kept))
    """)
    assert int(finish(process)) > 20


@pytest.mark.parametrize("use", ["block()", "asyncio.run(async_block())", "end()"])
@pytest.mark.parametrize(
    ("take", "end"), [("lock('k').acquire()", "release"), ("election('k').spawn('here')", "resign")]
)
def test_interrupt_leaves_no_lock_that_close_would_miss(python, take, end, use):
    process = python(f"""
        import itertools, warnings
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        def block():
            with taken:
                pass
        async def async_block():
            async with taken:
                pass
        def interrupt(frame, event, _):
            if event in ("call", "c_return") and frame.f_globals["__name__"].startswith("dlocks."):
                if next(steps) == len(kept):
                    raise KeyboardInterrupt
        kept = []
        while True:
            own = dlocks.connect(os.environ["DLOCK_URL"], ttl=3600)
            taken = own.{take}
            end = taken.{end}
            eventually(lambda: locks.inspect("k").is_held)
            steps = itertools.count()
            try:
                sys.setprofile(interrupt)
                {use}
                sys.setprofile(None)
                break
            except KeyboardInterrupt as error:
                kept.append((error, taken))
            own.close()
            eventually(lambda: is_unused(locks, "k"))
        print(len(kept))
    """)
    assert int(finish(process)) > 5


def test_interrupted_job_is_not_done(locks, python):
    process = python("""
        signal.signal(signal.SIGINT, signal.default_int_handler)
        locks.job("k", once_for="1").run(lambda held: signal.raise_signal(signal.SIGINT))
    """)
    assert process.wait() == -signal.SIGINT
    assert [run.state for run in locks.job("k").history().runs] == ["cancelled"]
    assert is_unused(locks, "k")


def test_only_the_main_thread_wakes_for_signals() -> None:
    class SlowCall:
        def __init__(self) -> None:
            self.slices: list[int] = []

        def block(self, millis: int) -> bool:
            self.slices.append(millis)
            return len(self.slices) == 3

        def result(self) -> str:
            return "null"

        def cancel(self) -> None:
            pass

    on_main, on_thread = SlowCall(), SlowCall()
    _waiting.wait(on_main)
    thread = threading.Thread(target=_waiting.wait, args=[on_thread])
    thread.start()
    thread.join()
    assert (on_main.slices, on_thread.slices) == ([50, 50, 50], [50, 2_000, 2_000])
    of_job = SlowCall()
    thread = threading.Thread(target=_waiting.wait, args=[of_job], kwargs={"is_irreversible": True})
    thread.start()
    thread.join()
    assert of_job.slices == [50, 50, 50]


def test_exception_from_another_thread_ends_a_wait(python) -> None:
    finish(
        python("""
        stopped = threading.Event()
        def wait():
            try:
                locks.lock("k").acquire()
            except InterruptedError:
                stopped.set()
        with dlocks.connect(os.environ["DLOCK_URL"]) as other, other.lock("k"):
            thread = threading.Thread(target=wait)
            thread.start()
            eventually(lambda: other.inspect("k").waiters)
            time.sleep(0.2)
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(InterruptedError))
            assert stopped.wait(30)
            eventually(lambda: not other.inspect("k").waiters)
    """)
    )
