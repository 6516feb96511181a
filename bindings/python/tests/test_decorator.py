import asyncio
import inspect
import logging
from types import SimpleNamespace

import pytest

from support import is_unused


def held_keys(locks):
    return sorted(info.key for info in locks.list())


def test_key_comes_from_arguments_however_they_are_passed(memory):
    @memory.lock("{{shop}}/{order.id:03}/{part}")
    def ship(order, part="all"):
        return held_keys(memory)

    order = SimpleNamespace(id=7)
    assert ship(order) == ship(order=order, part="all") == ["{shop}/007/all"]
    assert ship(order, 2) == ["{shop}/007/2"]
    assert list(inspect.signature(ship).parameters) == ["order", "part"]
    assert memory.list() == []


def test_async_method_holds_several_locks_and_callers_take_turns(memory):
    class Bank:
        name = "north"
        inside = 0

        @memory.all(["{self.name}/{source}", "{self.name}/{target}"])
        async def transfer(self, source, target):
            self.inside += 1
            await asyncio.sleep(0.001)
            self.inside -= 1
            return self.inside, held_keys(memory)

    async def work(bank):
        return await asyncio.gather(bank.transfer(1, 2), bank.transfer(2, 1))

    assert asyncio.run(work(Bank())) == [(0, ["north/1", "north/2"])] * 2


@pytest.mark.parametrize("key", ["{nothing}", "{}", "{0}", "{order", "{order:{width}}"])
def test_wrong_template_is_refused_at_once(memory, key):
    with pytest.raises(ValueError, match="name a parameter"):
        memory.lock(key)(lambda order: None)


@pytest.mark.parametrize("key", ["{order}", "{order!r}"])
@pytest.mark.parametrize("order", [object(), (object(),), held_keys], ids=["object", "tuple", "function"])
def test_key_with_a_memory_address_is_refused(memory, key, order):
    with pytest.raises(TypeError, match="differs between processes"):
        memory.lock(key)(lambda order: None)(order)


def test_work_that_would_run_without_the_lock_is_refused(memory):
    with pytest.raises(TypeError, match="generator"):
        memory.lock("k")(lambda: (yield))
    with pytest.raises(TypeError, match="coroutine"):
        memory.lock("k")(lambda: asyncio.sleep(0))()
    assert is_unused(memory, "k")


def test_each_tenant_has_a_job_of_its_own(memory):
    @memory.job("invoices/{tenant}", once_per="year", wait=True)
    def bill(tenant):
        return tenant

    @memory.job(memory.lock("migration", ttl=60), once_for="v{release.major:02}")
    async def migrate(release):
        return release.major

    assert [bill("a"), bill(tenant="b"), bill("a"), bill("c")] == ["a", "b", None, "c"]
    assert memory.job("invoices/b").history().last_success
    assert [asyncio.run(migrate(SimpleNamespace(major=major))) for major in (1, 2, 1)] == [1, 2, None]
    assert memory.job("migration").history().runs[0].id == "v02"
    with pytest.raises(TypeError, match="differs between processes"):
        bill(object())
    with pytest.raises(ValueError, match="key"):
        bill("k" * 256)


@pytest.mark.parametrize(
    ("key", "filled"),
    [
        ("{billing}:nightly", "{billing}:nightly"),
        ("{billing}:{tenant}", "{billing}:acme"),
        ("{{tenant}}/{tenant!r:>7}", "{{tenant}}/ 'acme'"),
        ("}{/{}/{0}/{tenants}/{tenant", "}{/{}/{0}/{tenants}/{tenant"),
    ],
)
def test_job_keeps_the_braces_that_name_no_parameter(memory, key, filled):
    assert memory.job(key)(lambda tenant="acme": held_keys(memory))() == [filled]


def warnings_of(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def test_braces_that_no_parameter_fills_get_one_warning_and_stay(memory, caplog):
    class Command:
        @memory.job("invoices/{tenant}", once_per="year")
        def handle(self, *args, **options):
            return held_keys(memory)

    assert [Command().handle(tenant=tenant) for tenant in "abc"] == [["invoices/{tenant}"], None, None]
    (warning,) = warnings_of(caplog)
    assert "Command.handle fills {tenant} in" in warning
    assert "run or spawn" in warning
    assert "hash tag of Redis" in warning


@pytest.mark.parametrize(
    ("key", "once_for", "braces"),
    [
        ("{billing}:{tenant}", None, "{billing}"),
        ("k", "{release.major:02}", "{release.major:02}"),
        ("{a}/{tenant}/{a}", "{b}", "{a}, {b}"),
        ("{{tenant}}/{}/{tenant-id}", None, "{{tenant}}, {}, {tenant-id}"),
    ],
)
def test_warning_names_all_unfilled_braces_once(memory, caplog, key, once_for, braces):
    async def bill(tenant):
        pass

    for _ in range(2):
        memory.job(key, once_for=once_for)(bill)
    (warning,) = warnings_of(caplog)
    assert f"fills {braces} in" in warning


def test_filled_braces_and_hash_tags_get_no_warning(memory, caplog):
    for body in [lambda: 1, lambda self: 1, lambda cls: 1]:
        memory.job("{billing}:nightly")(body)
    handle = memory.job("invoices/{options[tenant]}")(lambda self, *args, **options: held_keys(memory))
    assert handle(None, tenant="a") == ["invoices/a"]
    memory.job("{self.name}/{number:{width}}")(lambda self, number, width: 1)
    memory.job("{billing}:run").run(lambda held: 1)
    memory.job("{billing}:spawn", once_for="1").spawn(lambda held: 1).stop()
    assert warnings_of(caplog) == []


@pytest.mark.parametrize("value", [{"a", "b"}, frozenset("ab"), {"b": 1, "a": 2}, {"a": 1}.keys(), (1, {"a", "b"})])
@pytest.mark.parametrize("kind", ["lock", "all", "job", "once_for"])
def test_whole_set_or_dict_gets_one_warning_per_function_and_keeps_its_key(memory, caplog, kind, value):
    decorator = {
        "lock": memory.lock("{tenants}"),
        "all": memory.all(["{tenants!r}"]),
        "job": memory.job("{tenants}"),
        "once_for": memory.job(str(value), once_for="{tenants}", force=True),
    }[kind]

    def bill(tenants):
        return held_keys(memory)

    async def remind(tenants):
        return held_keys(memory)

    for _ in range(2):
        assert decorator(bill)(value) == asyncio.run(decorator(remind)(value)) == [str(value)]
    first, second = [warning for warning in warnings_of(caplog) if "whole set or dict" in warning]
    assert ".bill " in first
    assert ".remind " in second


def test_values_with_a_stable_text_get_no_warning(memory, caplog):
    class Tenant(dict):
        def __str__(self):
            return self["name"]

    for value in [sorted({"b", "a"}), (1, 2), "{'a'}", Tenant(name="a")]:
        bill = memory.lock("{options[tenant]}")(lambda **options: held_keys(memory))
        assert bill(tenant=value, unused={1, 2}) == [str(value)]
    assert warnings_of(caplog) == []
