import doctest
import re
import sys

import dlocks
from support import ROOT, finish


def test_examples_of_the_manual_run_and_have_the_right_types(start, tmp_path):
    examples = re.findall(r"```python\n(.*?)```", (ROOT / "docs/PYTHON.md").read_text(), re.DOTALL)
    (tmp_path / "manual.py").write_text("\n".join(examples))
    assert finish(start(sys.executable, "manual.py")).count("sending the report") == 1
    types = start(sys.executable, "-m", "mypy", "--strict", "manual.py")
    assert types.communicate()[0].startswith("Success")


def test_example_of_the_package_runs():
    results = doctest.testmod(dlocks)
    assert results.attempted > results.failed == 0
