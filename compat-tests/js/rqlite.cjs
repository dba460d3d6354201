// The JavaScript client of rqlite against a node of dq: node rqlite.cjs HOST:PORT [USER:PASSWORD]
//
// Ends with status 0 and "all passed", or with an AssertionError.
const assert = require("node:assert/strict");
const { DataApiClient } = require("rqlite-js");

async function main() {
  const login = process.argv[3] ? `${process.argv[3]}@` : "";
  const client = new DataApiClient(`http://${login}${process.argv[2]}`);
  const run = async (sql, options) => {
    const results = await client.execute(sql, options);
    assert(!results.hasError(), results.toString());
    return results;
  };
  await run("CREATE TABLE js_t (id INTEGER PRIMARY KEY, name TEXT UNIQUE, x REAL)");
  const inserted = await run([["INSERT INTO js_t (name, x) VALUES (?, ?)", "it's", 1.5]]);
  assert.equal(inserted.get(0).getLastInsertId(), 1);
  const two = ["INSERT INTO js_t (name) VALUES ('second')", "INSERT INTO js_t (name) VALUES ('third')"];
  const both = await run(two, { transaction: true });
  assert.equal(both.get(1).getLastInsertId(), 3);

  for (const level of ["none", "weak", "linearizable", "strong"]) {
    const found = await client.query("SELECT id, name, x FROM js_t WHERE id < 3 ORDER BY id", { level });
    assert.deepEqual(found.toArray(), [
      { id: 1, name: "it's", x: 1.5 },
      { id: 2, name: "second", x: null },
    ], level);
  }
  const changed = await run("UPDATE js_t SET x = 2 WHERE id > 1");
  assert.equal(changed.get(0).getRowsAffected(), 2);

  const twice = await client.execute(two[0]);
  assert(twice.hasError());
  assert.match(twice.getFirstError().toString(), /UNIQUE constraint failed/);
  console.log("all passed");
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
