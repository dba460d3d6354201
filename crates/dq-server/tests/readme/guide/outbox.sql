CREATE TABLE outbox (id INTEGER PRIMARY KEY AUTOINCREMENT, change TEXT NOT NULL);
CREATE TRIGGER balance_changed AFTER UPDATE OF balance ON account BEGIN
    INSERT INTO outbox (change) VALUES (json_object('id', new.id, 'balance', new.balance));
END;
