// Only worker threads load the driver, one after another, so Node.js tries to unload it between them.
import { once } from "node:events";
import { isMainThread, Worker } from "node:worker_threads";

if (isMainThread) {
  for (let count = 0; count < 8; count++) await once(new Worker(import.meta.filename), "exit");
} else {
  const { db } = await import("./db.js");
  db.$client.exec("DELETE FROM store_sale").close();
}
