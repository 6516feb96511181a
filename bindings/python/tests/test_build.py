import subprocess
import sys
import tomllib

import pytest

import dlocks
from support import ROOT


def call_backend(call, **environment):
    command = [sys.executable, "-c", f"import build_backend; build_backend.{call}"]
    return subprocess.run(command, cwd=ROOT / "bindings/python", env=environment, capture_output=True, text=True)


@pytest.mark.parametrize("call", ["get_requires_for_build_wheel()", "build_wheel('.')", "build_editable('.')"])
@pytest.mark.parametrize("arguments", ["", "--features dlocks/redis,dlocks/etcd"])
def test_build_without_protoc_stops_at_once(tmp_path, call, arguments):
    result = call_backend(call, PATH=str(tmp_path), MATURIN_PEP517_ARGS=arguments)
    assert result.returncode == 1
    assert "protobuf-compiler" in result.stderr


def test_other_stores_need_no_protoc(tmp_path):
    arguments = "--features dlocks/redis"
    result = call_backend("get_requires_for_build_wheel()", PATH=str(tmp_path), MATURIN_PEP517_ARGS=arguments)
    assert (result.returncode, result.stderr) == (0, "")


def test_version_identifies_the_release():
    workspace = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]
    assert dlocks.__version__ == workspace["package"]["version"] != "0.1.0"
