CREATE TABLE payment (
    key TEXT PRIMARY KEY,
    account INTEGER NOT NULL REFERENCES account,
    amount INTEGER NOT NULL
);
