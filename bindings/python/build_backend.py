"""maturin's build backend, which first checks for `protoc`. Cargo would miss it only after hundreds of crates."""

import os
import re
import subprocess
from collections.abc import Callable, Mapping
from typing import Any

import maturin  # type: ignore[import-untyped]

# maturin warns about a backend with another name than its own.
os.environ["MATURIN_NO_MISSING_BUILD_BACKEND_WARNING"] = "1"


def _needs_protoc(config_settings: Mapping[str, Any] | None) -> bool:
    """Features in maturin's arguments replace those of `pyproject.toml`."""
    arguments = " ".join(maturin.get_maturin_pep517_args(config_settings))
    names_features = re.search(r"(^| )(--features|-F)", arguments)
    return not names_features or bool(re.search(r"dlocks/(full|etcd)\b", arguments))


def _check_protoc(config_settings: Mapping[str, Any] | None) -> None:
    if not _needs_protoc(config_settings):
        return
    protoc = os.environ.get("PROTOC", "protoc")
    includes = [f"--proto_path={folder}"] if (folder := os.environ.get("PROTOC_INCLUDE")) else []
    command = [protoc, *includes, f"--descriptor_set_out={os.devnull}", "google/protobuf/descriptor.proto"]
    try:
        subprocess.run(command, check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        raise SystemExit(
            f"error: the etcd store needs {protoc} and its well-known types; install them (Debian: protobuf-compiler "
            "and libprotobuf-dev, Homebrew: protobuf), or choose other stores with "
            "MATURIN_PEP517_ARGS='--features dlocks/redis,dlocks/local'"
        ) from None


def get_requires_for_build_wheel(config_settings: Mapping[str, Any] | None = None) -> list[str]:
    """This is the first hook that pip calls."""
    _check_protoc(config_settings)
    return list(maturin.get_requires_for_build_wheel(config_settings))


def _checking(build: Callable[..., str]) -> Callable[..., str]:
    """Without build isolation, pip does not ask for the requirements."""

    def hook(
        wheel_directory: str, config_settings: Mapping[str, Any] | None = None, metadata_directory: str | None = None
    ) -> str:
        _check_protoc(config_settings)
        return build(wheel_directory, config_settings, metadata_directory)

    return hook


build_wheel = _checking(maturin.build_wheel)
build_editable = _checking(maturin.build_editable)
build_sdist = maturin.build_sdist
get_requires_for_build_editable = get_requires_for_build_wheel
get_requires_for_build_sdist = maturin.get_requires_for_build_sdist
prepare_metadata_for_build_wheel = maturin.prepare_metadata_for_build_wheel
prepare_metadata_for_build_editable = maturin.prepare_metadata_for_build_editable
