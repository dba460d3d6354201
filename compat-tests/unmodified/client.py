"""A user of an application."""

import itertools
from typing import Any

from applications import Application
from cluster import wait_for


class Client:
    """Adds items, and remembers which were acknowledged."""

    def __init__(self, application: Application) -> None:
        self.application, self.numbers = application, itertools.count()
        self.receipts: dict[str, Any] = {}
        self.error: Exception | None = None

    def add(self) -> None:
        name = f"item{next(self.numbers)}"
        self.receipts[name] = self.application.add(name)

    def add_until_error(self) -> None:
        try:
            while True:
                self.add()
        except Exception as error:
            self.error = error

    def wait_for_progress(self) -> None:
        goal = len(self.receipts) + 3
        wait_for("items are added", lambda: self.error or len(self.receipts) >= goal)
        if self.error:
            raise self.error

    def check(self) -> None:
        self.application.check_installation()
        self.add()
        for name, receipt in self.receipts.items():
            self.application.check(name, receipt)
