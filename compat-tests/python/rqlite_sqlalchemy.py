"""SQLAlchemy with the dialect for rqlite, against a node of dq.

Usage: python rqlite_sqlalchemy.py HOST:PORT [USER:PASSWORD]

Needs the packages SQLAlchemy and sqlalchemy-rqlite. Ends with status 0 and "all passed", or with an error.
"""

import datetime
import sys

import sqlalchemy
from sqlalchemy import Column, DateTime, Float, ForeignKey, Integer, LargeBinary, String
from sqlalchemy import create_engine, inspect, select
from sqlalchemy.dialects import registry
from sqlalchemy.orm import DeclarativeBase, Session, relationship

registry.register("rqlite.pyrqlite", "sqlalchemy_rqlite.pyrqlite", "dialect")


class Base(DeclarativeBase):
    pass


class Author(Base):
    __tablename__ = "sa_author"
    id = Column(Integer, primary_key=True)
    name = Column(String(40), unique=True)
    books = relationship("Book", back_populates="author")


class Book(Base):
    __tablename__ = "sa_book"
    id = Column(Integer, primary_key=True)
    author_id = Column(ForeignKey("sa_author.id"))
    author = relationship("Author", back_populates="books")
    at = Column(DateTime)
    price = Column(Float)
    cover = Column(LargeBinary)


login = f"{sys.argv[2]}@" if len(sys.argv) > 2 else ""
engine = create_engine(f"rqlite+pyrqlite://{login}{sys.argv[1]}/")
Base.metadata.create_all(engine)
Base.metadata.create_all(engine)
at = datetime.datetime(2026, 1, 2, 3, 4, 5, 678)
with Session(engine) as session:
    author = Author(name="it's")
    author.books = [Book(at=at, price=1.5, cover=b"\x00\xff"), Book()]
    session.add(author)
    session.commit()
    found = session.scalars(select(Book).order_by(Book.id)).all()
    assert [(book.author.name, book.at, book.price, book.cover) for book in found] == [
        ("it's", at, 1.5, b"\x00\xff"),
        ("it's", None, None, None),
    ], found
    found[1].price = 2.5
    session.commit()
    assert session.scalar(select(sqlalchemy.func.sum(Book.price))) == 4.0
    session.delete(found[0])
    session.commit()
    assert session.scalar(select(sqlalchemy.func.count()).select_from(Book)) == 1
# The dialect does not tell the version of SQLite, without which SQLAlchemy lists no columns.
assert inspect(engine).get_table_names() == ["sa_author", "sa_book"]
print("all passed")
