"""Replicated SQLite. After `register()`, the URI `file:NAME?vfs=dq` opens a database of the cluster in DQ_SERVER."""

import os
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import NoReturn

__all__ = ["register"]

_DIRECTORY = Path(__file__).parent


def register() -> None:
    """Registers dq's VFS with the module `sqlite3`, and so with Django and SQLAlchemy, for the whole process."""
    if not hasattr(sqlite3.Connection, "load_extension"):
        raise RuntimeError("this Python's sqlite3 cannot load extensions: use another build, or `dq-server exec --mount`")
    with closing(sqlite3.connect(":memory:")) as db:
        db.enable_load_extension(True)
        db.load_extension(str(_DIRECTORY / "libdq_sqlite.so"))


def _run_server() -> NoReturn:
    os.execv(_DIRECTORY / "dq-server", ["dq-server", *sys.argv[1:]])
