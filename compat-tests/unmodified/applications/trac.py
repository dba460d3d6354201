"""Trac: tickets with attachments, a setting that it saves in trac.ini, and its own backup."""

import re

from . import Application, content


class Trac(Application):
    port, health_path = 8000, "/wiki"
    set_up = 'trac-admin "$PWD" initenv Notes sqlite:db/trac.db; trac-admin "$PWD" permission add anonymous TRAC_ADMIN'
    serve = 'tracd --single-env --hostname 127.0.0.1 --port 8000 "$PWD"'
    back_up = 'trac-admin "$PWD" hotcopy "$BACKUP"'
    restore = 'cp -a "$BACKUP/." .'

    def prepare(self) -> None:
        self.token = {"__FORM_TOKEN": re.findall(r'__FORM_TOKEN"\s+value="(\w+)', self.request("/newticket").decode())[0]}
        self.form("/admin/general/basics", self.token | {"name": "Renamed project", "url": "", "descr": ""})

    def add(self, name: str) -> str:
        page = self.form("/newticket", self.token | {"field_summary": name, "field_reporter": "tester", "submit": "1"})
        ticket = re.findall(r"<title>\s*#(\d+)", page.decode())[0]
        self.form(f"/attachment/ticket/{ticket}/", self.token | {"action": "new"}, attachment=("notes.txt", content(name)))
        return ticket

    def check(self, name: str, receipt: str) -> None:
        assert f",{name}," in self.request(f"/ticket/{receipt}?format=csv").decode()
        assert self.request(f"/raw-attachment/ticket/{receipt}/notes.txt") == content(name)

    def check_installation(self) -> None:
        assert b"Renamed project" in self.request("/wiki")
