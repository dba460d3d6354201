"""Synapse: messages with media, an access token, and the server's signing key."""

import json

from . import PASSWORD, Application, content

API = "/_matrix/client/v3"


class Synapse(Application):
    port, health_path = 8008, "/health"
    serve = "synapse_homeserver --config-path homeserver.yaml"
    set_up = f"""{serve} --generate-config --server-name localhost --report-stats=no
        printf '\\n%s' 'enable_registration: true' 'enable_registration_without_verification: true' \\
            'trusted_key_servers: []' 'rc_message: {{per_second: 1000, burst_count: 1000}}' >>homeserver.yaml"""

    def prepare(self) -> None:
        user = self.json(f"{API}/register", {"username": "tester", "password": PASSWORD, "auth": {"type": "m.login.dummy"}})
        self.headers["Authorization"] = "Bearer " + user["access_token"]
        self.keys = self.json("/_matrix/key/v2/server")["verify_keys"]
        self.room = f"{API}/rooms/" + self.json(f"{API}/createRoom", {})["room_id"]

    def add(self, name: str) -> str:
        url = json.loads(self.request("/_matrix/media/v3/upload", content(name), "text/plain"))["content_uri"]
        message = {"msgtype": "m.file", "body": name, "url": url}
        return self.json(f"{self.room}/send/m.room.message/{name}", message, "PUT")["event_id"]

    def check(self, name: str, receipt: str) -> None:
        media = self.json(f"{self.room}/event/{receipt}")["content"]["url"].removeprefix("mxc://")
        assert self.request(f"/_matrix/client/v1/media/download/{media}") == content(name)

    def check_installation(self) -> None:
        assert self.json("/_matrix/key/v2/server")["verify_keys"] == self.keys
