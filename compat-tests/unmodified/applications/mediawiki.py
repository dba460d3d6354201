"""MediaWiki in Debian's layout: pages with uploads, and a login. PHP opens its several databases anew for each request."""

import json
from typing import Any
from urllib.parse import urlparse

from . import PASSWORD, Application, content


class MediaWiki(Application):
    port, health_path, is_imported = 8080, "/api.php?action=query&meta=siteinfo&format=json", True
    # The settings take the place of Debian's link to /etc, which the test must not change.
    set_up = f"""cp -a "$PREFIX/var/lib/mediawiki/." .
        rm LocalSettings.php
        MW_INSTALL_PATH=$PWD php maintenance/install.php --dbtype sqlite --dbpath "$PWD/data" --scriptpath '' \\
            --server http://127.0.0.1:8080 --pass {PASSWORD} Notes Tester
        echo '$wgEnableUploads = true; $wgFileExtensions[] = "txt";' >>LocalSettings.php"""
    serve = 'env MW_INSTALL_PATH="$PWD" PHP_CLI_SERVER_WORKERS=2 php -S 127.0.0.1:8080'

    def api(self, action: str, files: dict[str, tuple[str, bytes]] | None = None, **fields: str) -> Any:
        fields |= {"action": action, "format": "json", "formatversion": "2"}
        response = json.loads(self.form("/api.php", fields, **files or {}))
        assert action in response, response
        return response[action]

    def prepare(self) -> None:
        token = self.api("query", meta="tokens", type="login")["tokens"]["logintoken"]
        assert self.api("login", lgname="Tester", lgpassword=PASSWORD, lgtoken=token)["result"] == "Success"
        self.token = self.api("query", meta="tokens")["tokens"]["csrftoken"]

    def add(self, name: str) -> None:
        files = {"file": ("notes.txt", content(name))}
        done = self.api("upload", files, filename=f"{name}.txt", text=name, ignorewarnings="1", token=self.token)
        assert done["result"] == "Success", done

    def check(self, name: str, receipt: None) -> None:
        assert self.api("parse", page=f"File:{name}.txt", prop="wikitext")["wikitext"] == name
        [page] = self.api("query", titles=f"File:{name}.txt", prop="imageinfo", iiprop="url")["pages"]
        assert self.request(urlparse(page["imageinfo"][0]["url"]).path) == content(name)

    def check_installation(self) -> None:
        assert self.api("query", meta="userinfo")["userinfo"]["name"] == "Tester"
