import { eq } from "drizzle-orm";
import { createServer } from "node:http";
import { db } from "./db.js";
import { product, sale } from "./schema.js";

createServer((request, response) => {
  try {
    db.transaction((tx) => {
      const { sold } = tx.select().from(product).where(eq(product.id, 1)).get();
      tx.update(product).set({ sold: sold + 1 }).where(eq(product.id, 1)).run();
      tx.insert(sale).values({ key: request.url.split("/").at(-1) }).returning().get();
    });
    response.end("bought");
  } catch (error) {
    response.statusCode = 500;
    response.end(String(error.cause ?? error));
  }
}).listen(8000, process.env.HOST);
