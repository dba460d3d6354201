"""Gitea: issues with attachments, Git pushes, and a signing key."""

import base64
import json
import subprocess
import tempfile

from . import PASSWORD, Application, content

REPOSITORY = "/api/v1/repos/tester/notes"


class Gitea(Application):
    port, health_path, is_imported = 3000, "/api/healthz", True
    set_up = f"""mkdir -p custom/conf
        printf '%s\\n' RUN_USER=root I_AM_BEING_UNSAFE_RUNNING_AS_ROOT=true '[database]' DB_TYPE=sqlite3 \\
            '[security]' INSTALL_LOCK=true '[cron.update_checker]' ENABLED=false >custom/conf/app.ini
        gitea --work-path "$PWD" migrate
        gitea --work-path "$PWD" admin user create --username tester --password {PASSWORD} --email tester@example.org"""
    serve = 'gitea --work-path "$PWD" web'

    def git(self, *arguments: str) -> None:
        identity = ["-c", "user.name=Tester", "-c", "user.email=tester@example.org"]
        done = subprocess.run(["git", *identity, *arguments], cwd=self.scratch, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr

    def prepare(self) -> None:
        self.headers["Authorization"] = "Basic " + base64.b64encode(f"tester:{PASSWORD}".encode()).decode()
        token = self.json("/api/v1/users/tester/tokens", {"name": "test", "scopes": ["all"]})["sha1"]
        self.headers["Authorization"] = f"token {token}"
        self.remote = self.origin.replace("//", f"//tester:{token}@") + "/tester/notes.git"
        self.keys = self.json("/login/oauth/keys")
        self.json("/api/v1/user/repos", {"name": "notes", "auto_init": True})
        self.git("clone", self.remote, ".")

    def add(self, name: str) -> tuple[int, str]:
        (self.scratch / name).write_bytes(content(name))
        self.git("add", name)
        self.git("commit", "--message", name)
        # A branch for each, since on any disk a killed push can leave its branch locked.
        self.git("push", self.remote, f"HEAD:refs/heads/{name}")
        issue = self.json(f"{REPOSITORY}/issues", {"title": name})["number"]
        attached = self.form(f"{REPOSITORY}/issues/{issue}/assets", {}, attachment=("notes.txt", content(name)))
        return issue, json.loads(attached)["uuid"]

    def check(self, name: str, receipt: tuple[int, str]) -> None:
        issue, attachment = receipt
        assert self.json(f"{REPOSITORY}/issues/{issue}")["title"] == name
        assert self.request(f"/attachments/{attachment}") == content(name)
        assert self.request(f"{REPOSITORY}/raw/{name}?ref={name}") == content(name)

    def check_installation(self) -> None:
        assert self.json("/login/oauth/keys") == self.keys
        with tempfile.TemporaryDirectory() as clone:
            self.git("clone", "--mirror", self.remote, clone)
            self.git("-C", clone, "fsck", "--strict")
