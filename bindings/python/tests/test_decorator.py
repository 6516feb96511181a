import asyncio
import inspect
import logging
import re
from collections.abc import Callable
from dataclasses import dataclass
from types import MappingProxyType, SimpleNamespace

import pytest

import dlocks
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


def warnings_of(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("body", [lambda tenant: 1, lambda self, tenant, *args, **options: 1])
@pytest.mark.parametrize(
    ("key", "once_for", "braces"),
    [
        ("{billing}:{tenant}", None, "{billing}"),
        ("k", "{release.major:02}", "{release.major:02}"),
        ("{a}/{tenant}/{a}", None, "{a}"),
        ("{{tenant}}/{}/{tenant-id}", None, "{{tenant}}, {}, {tenant-id}"),
    ],
)
def test_braces_that_no_parameter_fills_are_refused_at_once(
    memory: dlocks.Locks, body: Callable[..., int], key: str, once_for: str | None, braces: str
) -> None:
    with pytest.raises(ValueError, match=re.escape(f"fills {braces} in")):
        memory.job(key, once_for=once_for)(body)


@pytest.mark.parametrize("body", [lambda: 1, lambda self: 1, max])
def test_function_without_arguments_is_refused_too(memory: dlocks.Locks, body: Callable[..., int]) -> None:
    with pytest.raises(ValueError, match=re.escape("the parameter tag='{billing}', or call the job's run")):
        memory.job("{billing}:nightly")(body)


def test_advice_for_literal_braces_keeps_the_key(memory: dlocks.Locks) -> None:
    with pytest.raises(ValueError, match=re.escape("the parameters left='{' and right='}'")):
        memory.job("{shop-{tenant}}:report")(lambda tenant: None)
    per_tenant = memory.job("{left}shop-{tenant}{right}:report")(lambda tenant, left="{", right="}": held_keys(memory))
    assert per_tenant("acme") == ["{shop-acme}:report"]
    assert memory.job("{tag}:nightly")(lambda tag="{billing}": held_keys(memory))() == ["{billing}:nightly"]
    assert memory.job("{billing}:nightly").run(lambda held: held.name) == dlocks.Ran("{billing}:nightly")
    memory.job("{billing}:spawn", once_for="1").spawn(lambda held: 1).stop()


def test_job_fills_items_attributes_and_formats(memory: dlocks.Locks) -> None:
    handle = memory.job("invoices/{options[tenant]}")(lambda self, *args, **options: held_keys(memory))
    assert handle(None, tenant="a") == ["invoices/a"]
    bill = memory.job("}/{self.name!r:>{width}}/{")(lambda self, width: held_keys(memory))
    assert bill(SimpleNamespace(name="a"), 4) == ["}/ 'a'/{"]


@dataclass
class Order:
    tags: set[str]


@dataclass
class NamedOrder(Order):
    def __repr__(self) -> str:
        return "order"


UNORDERED = [{"a", "b"}, frozenset("ab"), {"b": 1, "a": 2}, {"a": 1}.keys(), MappingProxyType({"a": 1})]


@pytest.mark.parametrize("value", [*UNORDERED, (1, {"a", "b"}), [[{"a", "b"}]], Order({"a", "b"})])
@pytest.mark.parametrize("kind", ["lock", "all", "job", "once_for"])
def test_whole_set_or_dict_is_refused_and_its_text_keeps_the_key(
    memory: dlocks.Locks, kind: str, value: object
) -> None:
    decorator = {
        "lock": memory.lock("{tenants}"),
        "all": memory.all(["{tenants!s}"]),
        "job": memory.job("{tenants}"),
        "once_for": memory.job("k", once_for="{tenants!r}"),
    }[kind]

    async def remind(tenants: object) -> None:
        pass

    bill = decorator(lambda tenants: held_keys(memory))
    for call in [lambda: bill(value), lambda: asyncio.run(decorator(remind)(value))]:
        with pytest.raises(TypeError, match=r"whole set or dict.*pass str\(value\)"):
            call()
    assert bill(str(value)) == ["k" if kind == "once_for" else str(value)]


def test_values_with_a_stable_text_are_accepted(memory, caplog):
    class Tenant(dict):
        def __str__(self):
            return self["name"]

    for value in [sorted({"b", "a"}), (1, 2), "{'a'}", Tenant(name="a"), NamedOrder({"a", "b"})]:
        bill = memory.lock("{options[tenant]}")(lambda **options: held_keys(memory))
        assert bill(tenant=value, unused={1, 2}) == [str(value)]
    assert warnings_of(caplog) == []
