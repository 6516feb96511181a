"""Makes a key from the arguments of a function."""

import dataclasses
import inspect
import re
from collections import deque
from collections.abc import Container, Iterator, Mapping, MappingView, Set
from string import Formatter

# A doubled brace, or a field of `str.format`. The group is the name at the start of the field.
_BRACES = re.compile(r"\{\{|\{(\w+)(?:[.\[!:](?:[^{}]|\{[^{}]*\})*)?\}")


class KeyFormatter(Formatter):
    """Fills templates, and refuses a value whose text can differ between processes."""

    def fill(self, template: str, arguments: Mapping[str, object]) -> str:
        return self.vformat(template, (), arguments)

    def fill_named(self, template: str, arguments: Mapping[str, object]) -> str:
        """Fills only the braces that name an argument. A single brace is part of the key."""
        return _BRACES.sub(
            lambda field: self.fill(field[0], arguments) if field[1] in arguments else field[0], template
        )

    def convert_field(self, value: object, conversion: str | None) -> object:
        text = str(super().convert_field(value, conversion))
        # Each process would lock another key. The default `repr` ends in an address.
        if not isinstance(value, str) and re.search(r" at 0x[0-9a-f]+>", text):
            raise TypeError(
                f"the text of a {type(value).__name__} object differs between processes; "
                "use one of its attributes in the key, as in {order.id}"
            )
        has_own_text = conversion in (None, "s") and _has_own_str(value)
        if not has_own_text and _has_unstable_order(value):
            raise TypeError(
                "the key or once_for id contains a whole set or dict, whose order can differ between processes, so "
                "equal arguments could get different locks; use one item, as in {options[tenant]}, or pass a sorted "
                "list; to keep the present key during a rollout, pass str(value), or build the key inside the "
                "function, as in `with locks.lock(f'{value}')`"
            )
        return super().convert_field(value, conversion)


def _has_own_str(value: object) -> bool:
    return any("__str__" in vars(base) and base.__module__ != "builtins" for base in type(value).__mro__)


def _has_unstable_order(value: object, outer: tuple[int, ...] = ()) -> bool:
    """Also checks what the text of a sequence, such as `*args`, or of a dataclass shows."""
    if isinstance(value, (Set, Mapping, MappingView)):
        return True
    if isinstance(value, (list, tuple, deque)):
        parts = list(value)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        parts = [getattr(value, field.name, None) for field in dataclasses.fields(value) if field.repr]
    else:
        return False
    if id(value) in outer:
        return False
    # A `__repr__` of the program's own may leave a part out.
    text = repr(value)
    return any(_has_unstable_order(part, (*outer, id(value))) and repr(part) in text for part in parts)


def _fields(template: str) -> Iterator[str]:
    for _, field, specification, _ in Formatter().parse(template):
        if field is not None:
            yield field
            yield from _fields(specification or "")


def check(template: str, signature: inspect.Signature) -> None:
    """Refuses a template that no call could fill."""
    remedy = "name a parameter, as in {order_id}, or write {{ and }} for braces"
    try:
        fields = list(_fields(template))
    except ValueError:
        raise ValueError(f"key has a single brace; {remedy}") from None
    for field in fields:
        if re.split(r"[.\[]", field)[0] not in signature.parameters:
            raise ValueError(f"key contains {{{field}}}, which is not a parameter of the function; {remedy}")


def arguments(signature: inspect.Signature, args: tuple[object, ...], kwargs: dict[str, object]) -> dict[str, object]:
    call = signature.bind(*args, **kwargs)
    call.apply_defaults()
    return call.arguments


def names_any(template: str, parameters: Container[str]) -> bool:
    return any(name in parameters for name in _BRACES.findall(template))


def check_job(template: str, parameters: Container[str]) -> None:
    """Refuses braces that `fill_named` would leave, because calls for different tenants would share one job.

    `{{` is no escape here. It has been part of such keys, and the same template must never name another job.
    """
    rest = _BRACES.sub(lambda field: "" if field[1] in parameters else field[0], template)
    if unfilled := list(dict.fromkeys(re.findall(r"\{+[^{}]*\}+", rest))):
        if unfilled[0] in template:
            keep = f"write {{tag}} in their place and give the function the parameter tag={unfilled[0]!r}"
            problem = f"fills {', '.join(unfilled)} in {template!r}, so all calls would count as one job"
        else:
            # These braces enclose a parameter, which a fixed tag would drop.
            keep = "write {left} and {right} for them and give the function the parameters left='{' and right='}'"
            problem = f"fills the outer braces in {template!r}"
        raise ValueError(
            f"no parameter of the function {problem}; name a parameter, as in {{tenant}} or {{options[tenant]}}; to "
            f"keep literal braces and the present key, {keep}, or call the job's run, which fills nothing"
        )
