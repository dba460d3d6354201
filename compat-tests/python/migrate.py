"""Makes an Alembic project in the current directory, and lets it make a column NOT NULL in a table that three notes refer to.

Usage: migrate.py URL RECIPE     RECIPE: the text that replaces `run_migrations_online` in env.py
"""

import sys
from pathlib import Path

import sqlalchemy
from alembic import command
from alembic.config import Config
from sqlalchemy import Column, ForeignKey, Integer, Table, Text

URL, RECIPE = sys.argv[1:]


def make_project() -> Config:
    command.init(Config("alembic.ini"), "migrations")
    env = Path("migrations/env.py")
    text = env.read_text().replace("target_metadata = None", "target_metadata = config.attributes['models']")
    begin, end = text.index("def run_migrations_online"), text.index("if context.is_offline_mode")
    env.write_text(f"{text[:begin]}{RECIPE}\n{text[end:]}")
    config = Config("alembic.ini")
    config.set_main_option("sqlalchemy.url", URL)
    return config


def migrate(config: Config, is_title_optional: bool) -> None:
    models = config.attributes["models"] = sqlalchemy.MetaData()
    Table("folder", models, Column("id", Integer, primary_key=True), Column("title", Text, nullable=is_title_optional))
    Table("note", models, Column("id", Integer, primary_key=True), Column("folder", ForeignKey("folder.id", ondelete="CASCADE")))
    command.revision(config, autogenerate=True)
    command.upgrade(config, "head")
    command.check(config)


project = make_project()
migrate(project, is_title_optional=True)
with sqlalchemy.create_engine(URL, poolclass=sqlalchemy.NullPool).begin() as db:
    db.exec_driver_sql("INSERT INTO folder VALUES (1, 'inbox')")
    db.exec_driver_sql("INSERT INTO note (folder) VALUES (1), (1), (1)")
migrate(project, is_title_optional=False)
