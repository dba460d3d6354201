-- Each digest covers the versions of notes after `since`, up to `until`.
CREATE TABLE digest (
    id INTEGER PRIMARY KEY,
    since INTEGER NOT NULL,
    until INTEGER NOT NULL,
    text TEXT NOT NULL
);
