"""Real applications, each used only through its own interface."""

import hashlib
import json
import urllib.request
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

PASSWORD = "only-for-this-test"


def content(name: str) -> bytes:
    """Returns the file that belongs to an item."""
    return hashlib.shake_128(name.encode()).hexdigest(50_000).encode()


class Application(ABC):
    """The commands are for a shell in the data directory, with the installed software in $PREFIX."""

    port: int
    health_path: str
    set_up: str
    serve: str
    # Whether `set_up` runs in a plain directory that is then imported, or in the volume.
    is_imported = False
    # The application's own way to save its data in $BACKUP, and to restore that into an empty directory.
    back_up = restore = ""
    timeout = 120

    def __init__(self, scratch: Path, origin: str | None = None) -> None:
        self.scratch, self.origin = scratch, origin or f"http://127.0.0.1:{self.port}"
        self.headers: dict[str, str] = {}
        self.http = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())

    @abstractmethod
    def prepare(self) -> None:
        """Does what a new user does first."""

    @abstractmethod
    def add(self, name: str) -> Any:
        """Stores an item that consists of rows and files, and returns a receipt for `check`."""

    @abstractmethod
    def check(self, name: str, receipt: Any) -> None:
        """Asserts that an item is complete."""

    @abstractmethod
    def check_installation(self) -> None:
        """Asserts that keys, settings and the like are as `prepare` left them."""

    def request(self, path: str, body: bytes | None = None, kind: str = "application/json", method: str | None = None) -> bytes:
        headers = self.headers | ({"Content-Type": kind} if body else {})
        request = urllib.request.Request(self.origin + path, body, headers, method=method)
        with self.http.open(request, timeout=self.timeout) as response:
            return response.read()

    def json(self, path: str, body: object = None, method: str | None = None) -> Any:
        return json.loads(self.request(path, None if body is None else json.dumps(body).encode(), method=method))

    def form(self, path: str, fields: dict[str, str], **files: tuple[str, bytes]) -> bytes:
        parts = [(f'name="{key}"', value.encode()) for key, value in fields.items()]
        parts += [(f'name="{key}"; filename="{name}"', data) for key, (name, data) in files.items()]
        body = b"".join(b"--part\r\nContent-Disposition: form-data; %s\r\n\r\n%s\r\n" % (k.encode(), v) for k, v in parts)
        return self.request(path, body + b"--part--\r\n", "multipart/form-data; boundary=part")

    def is_up(self) -> bool:
        try:
            self.request(self.health_path)
        except OSError:
            return False
        return True
