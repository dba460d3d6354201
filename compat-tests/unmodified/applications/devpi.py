"""devpi: a package index with release files, and the server's identity."""

import base64
from urllib.parse import urlparse

from . import PASSWORD, Application, content

INDEX = "/tester/packages"


class Devpi(Application):
    port, health_path = 3141, "/+api"
    set_up = 'devpi-init --serverdir "$PWD" --no-root-pypi'
    serve = 'devpi-server --serverdir "$PWD" --host 127.0.0.1 --offline-mode'

    def prepare(self) -> None:
        self.headers["Accept"] = "application/json"
        self.json("/tester", {"password": PASSWORD}, "PUT")
        self.headers["Authorization"] = "Basic " + base64.b64encode(f"tester:{PASSWORD}".encode()).decode()
        self.json(INDEX, {"bases": []}, "PUT")
        self.identity = self.json("/+status")["result"]["uuid"]

    def add(self, name: str) -> None:
        fields = {":action": "file_upload", "name": name, "version": "1.0"}
        self.form(f"{INDEX}/", fields, content=(f"{name}-1.0.tar.gz", content(name)))

    def check(self, name: str, receipt: None) -> None:
        [link] = self.json(f"{INDEX}/{name}/1.0")["result"]["+links"]
        with self.http.open(f"http://127.0.0.1:{self.port}{urlparse(link['href']).path}") as response:
            assert response.read() == content(name)

    def check_installation(self) -> None:
        assert self.json("/+status")["result"]["uuid"] == self.identity
