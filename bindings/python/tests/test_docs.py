import asyncio
import doctest
import sys
import threading

import pytest

import dlocks
from support import PAGES, PATIENCE, break_lock, eventually, example, examples, finish, is_unused


# The examples in the reference have tests of their own.
@pytest.mark.parametrize("page", [page for page in PAGES if page != "docs/reference/python.md"])
def test_examples_of_the_manual_run_and_have_the_right_types(start, tmp_path, page):
    (tmp_path / "manual.py").write_text("\n".join(examples(page)))
    finish(start(sys.executable, "manual.py"))
    types = start(sys.executable, "-m", "mypy", "--strict", "manual.py")
    assert types.communicate()[0].startswith("Success")


def test_unit_tests_of_the_manual_pass(start, tmp_path):
    tests = example("@pytest.fixture")
    (tmp_path / "test_manual.py").write_text(tests)
    assert f"{tests.count('def test_')} passed" in finish(
        start(sys.executable, "-m", "pytest", "--quiet", "test_manual.py")
    )


def test_leader_of_the_manual_leads(python):
    process = python(example('.spawn("10.0.0.7:8080", lead)').replace("time.sleep(3)", "sys.stdin.read()"))
    assert process.stdout.readline() == "processing a batch\n"
    assert "10.0.0.7:8080" in finish(process)


def test_fence_of_the_manual_refuses_an_older_token(python):
    process = python(f"""
        import pytest
        exec({example("def add_interest")!r})
        db = sqlite3.connect(":memory:")
        db.executescript("CREATE TABLE account (id, balance, fence); INSERT INTO account VALUES (7, 1000, 0)")
        add_interest(db)
        db.executescript("UPDATE account SET fence = fence * 2")
        with pytest.raises(RuntimeError, match="a later holder"):
            add_interest(db)
        print(*db.execute("SELECT balance FROM account").fetchone())
        db.close()
    """)
    assert finish(process) == "1010"


def test_django_view_of_the_manual_commits_before_it_releases(python):
    process = python(f"""
        import django
        from django.conf import settings
        database = dict(ENGINE="django.db.backends.sqlite3", NAME="site.db", ATOMIC_REQUESTS=True)
        settings.configure(DATABASES=dict(default=database), ROOT_URLCONF="__main__", ALLOWED_HOSTS=["*"])
        django.setup()
        from django.db import transaction
        from django.test import Client
        from django.urls import path
        def take_money(account):
            transaction.on_commit(lambda: print("locked at the commit:", locks.inspect("accounts/7").is_held))
        exec({example("django")!r})
        urlpatterns = [path("<int:account>", withdraw)]
        assert Client().post("/7").status_code == 204
    """)
    assert finish(process) == "locked at the commit: True"


def test_fastapi_dependency_of_the_manual_serves_more_waiters_than_threads(python):
    process = python(f"""
        holders = []
        def take_money(account):
            holders.extend(locks.inspect("accounts/7").holders)
        exec({example("fastapi")!r})
        async def post():
            sent = asyncio.Queue()
            request = dict(type="http", method="POST", path="/accounts/7", query_string=b"", headers=[])
            await app(request, None, sent.put)
            return (await sent.get())["status"]
        async def main():
            print(set(await asyncio.gather(*(post() for _ in range(60)))), len(holders))
        asyncio.run(main())
    """)
    assert finish(process) == "{200} 60"


def test_thread_of_the_manual_keeps_its_lock_after_a_cancellation(memory):
    meeting = threading.Barrier(2, timeout=PATIENCE)
    manual = {"dlocks": dlocks, "locks": memory, "batches": lambda: range(2), "write": lambda _: meeting.wait()}
    exec(example("asyncio.to_thread(export, held)"), manual)

    async def main():
        task = asyncio.create_task(manual["handle"]())
        await asyncio.to_thread(meeting.wait)
        await asyncio.to_thread(eventually, lambda: meeting.n_waiting)
        task.cancel()
        await asyncio.wait([task])
        is_held = memory.inspect("export").is_held
        meeting.wait()
        return is_held

    assert asyncio.run(main())
    eventually(lambda: is_unused(memory, "export"))


def test_loop_conditions_report_a_loss_as_the_manual_says(memory):
    guard = memory.lock("k", ttl=3).acquire()
    assert (guard.is_resigning, guard.is_stopping) == (False, False)
    break_lock(memory, "k")
    assert guard.lost(PATIENCE)
    assert (guard.is_resigning, guard.is_stopping) == (True, True)
    with pytest.raises(dlocks.LeaseLost):
        guard.release()


def test_example_of_the_package_runs():
    results = doctest.testmod(dlocks)
    assert results.attempted > results.failed == 0
