import { integer, sqliteTable, text } from "drizzle-orm/sqlite-core";

export const product = sqliteTable("store_product", { id: integer().primaryKey(), price: integer(), sold: integer() });
export const sale = sqliteTable("store_sale", { id: integer().primaryKey(), key: text() });
