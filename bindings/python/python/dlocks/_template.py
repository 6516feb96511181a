"""Makes a key from the arguments of a function."""

import inspect
import re
from collections.abc import Callable, Container, Iterator, Mapping, MappingView
from string import Formatter

from ._log import logger

# A doubled brace, or a field of `str.format`. The group is the name at the start of the field.
_BRACES = re.compile(r"\{\{|\{(\w+)(?:[.\[!:](?:[^{}]|\{[^{}]*\})*)?\}")


class KeyFormatter(Formatter):
    """Fills the templates of one decorated function. `reported` has the functions that already got a warning."""

    def __init__(self, body: Callable[..., object], reported: set[str]) -> None:
        self._function = f"{getattr(body, '__module__', '')}.{getattr(body, '__qualname__', type(body).__qualname__)}"
        self._reported = reported

    def fill(self, template: str, arguments: Mapping[str, object]) -> str:
        return self.vformat(template, (), arguments)

    def fill_named(self, template: str, arguments: Mapping[str, object]) -> str:
        """Fills only the braces that name an argument. Others are part of the key, as in the hash tag of Redis."""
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
        if self._function not in self._reported and _has_unstable_order(value):
            self._reported.add(self._function)
            logger.warning(
                "the key or once_for id of %s contains a whole set or dict, whose order can differ between processes, "
                "so equal arguments may get different locks or jobs; use one item, as in {options[tenant]}, or pass "
                "a sorted list",
                self._function,
            )
        return super().convert_field(value, conversion)


def _has_unstable_order(value: object) -> bool:
    """Also checks the items of a list or tuple, such as `*args`. A subclass with its own `__str__` is trusted."""
    items = value if isinstance(value, (list, tuple)) else [value]
    has_own_text = any("__str__" in vars(base) for base in type(value).__mro__[:-1])
    return not has_own_text and any(isinstance(item, (set, frozenset, dict, MappingView)) for item in items)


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


def unfilled(template: str, parameters: Container[str]) -> list[str]:
    """The pairs of braces that `fill_named` leaves in the key."""
    rest = _BRACES.sub(lambda field: "" if field[1] in parameters else field[0], template)
    return re.findall(r"\{+[^{}]*\}+", rest)
