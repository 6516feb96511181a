import doctest
import sys

import dlocks
from support import example, examples, finish


def test_examples_of_the_manual_run_and_have_the_right_types(start, tmp_path):
    # The examples for Celery and Django have tests of their own.
    plain = [one for one in examples() if "celery" not in one and "django" not in one]
    (tmp_path / "manual.py").write_text("\n".join(plain + examples("bindings/python/README.md")))
    assert finish(start(sys.executable, "manual.py")).count("cleaning up") == 1
    types = start(sys.executable, "-m", "mypy", "--strict", "manual.py")
    assert types.communicate()[0].startswith("Success")


def test_unit_tests_of_the_manual_pass(start, tmp_path):
    (tmp_path / "test_manual.py").write_text("import dlocks\n" + example("@pytest.fixture"))
    assert "2 passed" in finish(start(sys.executable, "-m", "pytest", "--quiet", "test_manual.py"))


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


def test_example_of_the_package_runs():
    results = doctest.testmod(dlocks)
    assert results.attempted > results.failed == 0
