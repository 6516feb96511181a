"""`python.py OLD NEW` prints how the package dlocks in the folder NEW breaks that in OLD.

Each line has a name, a tab and a description. griffe finds what `griffe check` finds. It compares no annotations, so
this script adds those.
"""

import sys
from collections.abc import Iterator

import griffe


def short_name(item: griffe.Object | griffe.Alias) -> str:
    parent = item.parent
    if parent is None or not parent.is_class:
        return item.name
    return parent.name if item.name == "__init__" else f"{parent.name}.{item.name}"


def is_own_constructor(item: griffe.Object | griffe.Alias) -> bool:
    """Programs may create our exceptions. They get all other objects from `connect`."""
    return item.name == "__init__" and not item.canonical_path.startswith("dlocks._errors.")


def annotations(item: griffe.Object | griffe.Alias) -> Iterator[tuple[str, str, str]]:
    """Yields the name of each public item, a part of that item, and the part's annotation."""
    for member in item.all_members.values():
        if not member.is_public or is_own_constructor(member):
            continue
        name = short_name(member)
        if member.is_class:
            yield from annotations(member)
        elif member.is_attribute:
            yield name, "the type", str(member.annotation)
            if item.is_module:
                # The value of a type alias is a type.
                yield name, "the value", str(member.value)
        elif member.is_function:
            yield name, "the kind", "async def" if "async" in member.labels else "def"
            for function in [member, *(member.overloads or [])]:
                yield name, "the result", str(function.returns)
                for parameter in function.parameters:
                    yield name, f"the parameter {parameter.name}", str(parameter.annotation)


def main(old_folder: str, new_folder: str) -> None:
    old, new = (
        griffe.load("dlocks", search_paths=[folder], allow_inspection=False, resolve_aliases=True)
        for folder in (old_folder, new_folder)
    )
    for breakage in griffe.find_breaking_changes(old, new):
        if is_own_constructor(breakage.obj):
            continue
        details = breakage.as_dict()
        change = f"{details['old_value']} -> {details['new_value']}".replace("\n", " ")
        print(f"{short_name(breakage.obj)}\t{breakage.kind.value}: {change}")
    present: dict[tuple[str, str], list[str]] = {}
    for name, part, annotation in annotations(new):
        present.setdefault((name, part), []).append(annotation)
    for name, part, annotation in annotations(old):
        # griffe has reported the parts that are gone.
        if annotation not in (now := present.get((name, part), [annotation])):
            print(f"{name}\t{part} was `{annotation}`, and is `{'` or `'.join(now)}`")


if __name__ == "__main__":
    main(*sys.argv[1:])
