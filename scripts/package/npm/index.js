// This is CommonJS, because tools that compile a module on the fly, as drizzle-kit does, lose import.meta.dirname.

/** @type {typeof import("./index.js").register} */
exports.register = function (Driver) {
  if (typeof Driver?.prototype?.loadExtension !== "function") {
    throw new TypeError("register needs a driver that can load extensions: better-sqlite3's Database, or node:sqlite's DatabaseSync");
  }
  const db = new Driver(":memory:", { allowExtension: true });
  try {
    db.loadExtension(`${__dirname}/libdq_sqlite.so`);
  } finally {
    db.close();
  }
};
