WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 200000) INSERT OR IGNORE INTO store_product SELECT i, 10, 0 FROM c;
--> statement-breakpoint
UPDATE store_product SET price = price * 100;
