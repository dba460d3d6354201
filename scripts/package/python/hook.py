"""Adds dq-server and the extension to the wheel. It compiles them, unless scripts/build-wrappers supplies them."""

import os
import platform
import shutil
import subprocess
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Hook(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if built := os.environ.get("DQ_WHEEL_FILES"):
            files, system = list(Path(built).iterdir()), os.environ["DQ_WHEEL_SYSTEM"]
        else:
            files, system = self.compile(), "linux"
        build_data["force_include"] = {str(file): f"dq_sqlite/{file.name}" for file in files}
        build_data |= {"pure_python": False, "tag": f"py3-none-{system}_{platform.machine()}"}

    def compile(self) -> list[Path]:
        if platform.libc_ver()[0] != "glibc":
            raise SystemExit(f"dq needs Linux with glibc, and this is {platform.platform()}")
        if not shutil.which("cargo"):
            raise SystemExit("installing dq from its source needs Rust's cargo: install that, or a wheel from a release")
        target = Path(self.root, os.environ.get("CARGO_TARGET_DIR", "target"))
        packages = ["--package=dq-program", "--package=dq-sqlite-extension"]
        subprocess.run(["cargo", "build", "--release", "--locked", f"--target-dir={target}", *packages], check=True)
        return [target / "release" / name for name in ("dq-server", "libdq_sqlite.so")]
