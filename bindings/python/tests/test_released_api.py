"""Checks that the package keeps the names and signatures of each release. As a script, it prints what is new."""

import dataclasses
import inspect
import json
import typing
from inspect import Parameter
from pathlib import Path

import pytest

import dlocks

RELEASES = Path(__file__).parents[3] / "testing/released-api/python"
PROTOCOLS = {"__aenter__", "__aexit__", "__call__", "__enter__", "__exit__", "__getitem__", "__iter__"}


def parameters(function):
    """Returns a signature without types and default values, such as `key, *, ttl=None`."""
    bare = [
        one.replace(annotation=one.empty, default=one.empty if one.default is one.empty else None)
        for one in inspect.signature(function).parameters.values()
    ]
    return str(inspect.Signature(bare))[1:-1]


def describe(value):
    if inspect.isroutine(value) and callable(value):
        return {"kind": "async" if inspect.iscoroutinefunction(value) else "function", "parameters": parameters(value)}
    if typing.get_origin(value) is typing.Literal:
        return {"kind": "literal", "keeps": list(typing.get_args(value))}
    return {"kind": "value"}


def describe_class(name, cls):
    bases = [base.__name__ for base in cls.__mro__[1:-1] if base.__module__ == "builtins" or is_exported(base)]
    api = {name: {"kind": "class", "keeps": bases}}
    if dataclasses.is_dataclass(cls):
        api[name]["parameters"] = parameters(cls)
    for base in (base for base in cls.__mro__ if base.__module__.startswith("dlocks")):
        for member in [*vars(base), *inspect.get_annotations(base)]:
            if member in PROTOCOLS:
                api[f"{name}.{member}"] = {"kind": "protocol"}
            elif not member.startswith("_"):
                api[f"{name}.{member}"] = describe(getattr(cls, member, None))
    return api


def is_exported(cls):
    return getattr(dlocks, cls.__name__, None) is cls


def describe_package(names):
    api = {}
    for name in names:
        value = getattr(dlocks, name)
        api |= describe_class(name, value) if inspect.isclass(value) else {name: describe(value)}
    return dict(sorted(api.items()))


def accepts_all_calls(old, new):
    """Whether each call that fits the old parameters passes its arguments to the same new ones."""
    old, new = (inspect.signature(eval(f"lambda {text}: None")) for text in (old, new))
    for one in old.parameters.values():
        is_variadic = one.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
        if is_variadic and all(other.kind != one.kind for other in new.parameters.values()):
            return False
    positional = [one for one in old.parameters.values() if one.kind <= Parameter.POSITIONAL_OR_KEYWORD]
    named = [one for one in old.parameters.values() if one.kind == Parameter.KEYWORD_ONLY]
    fewest = sum(one.kind == Parameter.POSITIONAL_ONLY for one in positional)
    for count in range(fewest, len(positional) + 1):
        for with_optional in (False, True):
            keywords = [one.name for one in positional[count:] + named if with_optional or one.default is one.empty]
            try:
                bound = new.bind(*(one.name for one in positional[:count]), **dict.fromkeys(keywords))
            except TypeError:
                return False
            if any(bound.arguments.get(one.name) != one.name for one in positional[fewest:count]):
                return False
    return True


def is_kept(old, new):
    return (
        new is not None
        and new["kind"] == old["kind"]
        and set(old.get("keeps", [])) <= set(new.get("keeps", []))
        and ("parameters" not in old or accepts_all_calls(old["parameters"], new.get("parameters", "")))
    )


def test_package_keeps_the_names_and_signatures_of_each_release():
    releases = sorted(RELEASES.glob("*.json"))
    assert releases
    for release in releases:
        released = json.loads(release.read_text())
        names = {path.split(".")[0] for path in released}
        current = describe_package(name for name in names if hasattr(dlocks, name))
        broken = {
            name: (old, current.get(name)) for name, old in released.items() if not is_kept(old, current.get(name))
        }
        assert not broken, f"programs for {release.stem} would break"


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        ("a, b=None, *, c=None", "a, b=None, d=None, *, e=None, c=None", True),
        ("a, *, b", "a=None, b=None", True),
        ("a, /", "renamed, /", True),
        ("a", "renamed", False),
        ("a, b", "b, a", False),
        ("a, b=None", "a, b", False),
        ("a, b=None", "a, *, b=None", False),
        ("a, b=None", "a, c=None, b=None", False),
        ("a, *, b=None", "a", False),
        ("a", "a, *, b", False),
        ("a", "a, /", False),
        ("*keys", "keys=None", False),
    ],
)
def test_only_changes_that_break_a_call_are_found(old, new, is_compatible):
    assert accepts_all_calls(old, new) == is_compatible


if __name__ == "__main__":
    # The shell has already created the empty file of the new release.
    earlier = [json.loads(release.read_text() or "{}") for release in RELEASES.glob("*.json")]
    api = describe_package(dlocks.__all__)
    new = {name: one for name, one in api.items() if all(release.get(name) != one for release in earlier)}
    lines = (f"  {json.dumps(name)}: {json.dumps(one)}" for name, one in new.items())
    print("{\n" + ",\n".join(lines) + "\n}")
