// The console shows what the shell would, runs a script once, and stays usable.

import { ENDLESS, button, expect, numbers, run, submit, test } from "./fixtures.js";

const summaries = (page) => page.locator(".result > p");
const count = (cluster) => cluster.sql("app", "SELECT count(*) FROM t");

async function open(cluster, page, members = 1, ...options) {
  const nodes = await cluster.start(members, ...options);
  await cluster.sql("app", "CREATE TABLE t (a)");
  await page.goto(nodes.at(-1).url);
  await expect(page.locator("#database")).toHaveValue("app");
  return nodes.at(-1);
}

test("each statement has its own result", async ({ cluster, page }) => {
  await open(cluster, page, 3);
  await cluster.sql("app", `${numbers(200_000)} INSERT INTO t SELECT i FROM n`);
  await run(page, "BEGIN; UPDATE t SET a = 0; SELECT max(a) FROM t; COMMIT; SELECT ';' -- ;\n; CREATE TABLE u (a); SELECT * FROM u");
  await expect(summaries(page)).toHaveText([/^Done/, /^200,000 rows changed in [\d.]+ ms$/, /^1 row/, /^Done/, /^1 row/, /^Done/, /^0 rows/]);
  await expect(page.locator(".value")).toHaveText(["0", ";"]);

  await run(page, "INSERT INTO u VALUES (1) RETURNING a; BEGIN; DELETE FROM t; ROLLBACK");
  await expect(summaries(page)).toHaveText([/^1 row changed.* ms$/, /^Done/, /^200,000 rows changed.*rolled back$/, /^Done/]);
  await run(page, "BEGIN; DELETE FROM u; SAVEPOINT a; DELETE FROM t; SAVEPOINT b; DROP TABLE u; ROLLBACK TO b; ROLLBACK TO A; COMMIT");
  const undone = (await summaries(page).allTextContents()).map((text) => text.split("rolled back").length - 1);
  expect(undone).toEqual([0, 0, 0, 1, 0, 1, 0, 0, 0]);
  await run(page, "BEGIN; DELETE FROM t");
  await expect(page.locator("#outcome")).toContainText("was not committed, and is rolled back");
  expect(await count(cluster)).toBe("200000");
});

test("values are shown as stored, with their types", async ({ cluster, page }) => {
  await open(cluster, page);
  const values = ["20240301", "5", "1.5", "9223372036854775807", "'NULL'", "''", "NULL", "x'DEADBEEF'", "x''", "'x''00'''", "'é😀'", "char(97, 7, 98)"];
  await cluster.sql("app", `CREATE TABLE v (d DATE, b BOOLEAN, t TEXT, a); ${values.map((it) => `INSERT INTO v VALUES (${it}, ${it}, ${it}, ${it})`).join(";")}`);
  const shell = await cluster.dq("sql", "--server", cluster.nodes[0].address, "--database", "app", ".mode line", ".nullvalue NULL", "SELECT * FROM v");
  const types = await cluster.sql("app", "SELECT typeof(d), typeof(b), typeof(t), typeof(a) FROM v");

  await run(page, "SELECT * FROM v");
  const cells = await page.locator(".value").evaluateAll((all) => all.map((cell) => [cell.textContent, cell.title]));
  expect(cells).toHaveLength(4 * values.length);
  expect(cells.map(([text]) => text)).toEqual([...shell.matchAll(/^ +\w = (.*)$/gm)].map((match) => match[1]));
  expect(cells.map(([, type]) => type)).toEqual(types.split(/[|\n]/));
  await expect(page.locator(".result th").nth(2)).toHaveText("ttext, blob");
  await expect(page.locator(".result td").first()).toHaveText("20240301integer");
});

test("the statement that has failed is named, and ends the script", async ({ cluster, page }) => {
  await open(cluster, page);
  await run(page, "INSERT INTO t VALUES (1);\nBEGIN;\nINSERT INTO t VALUES (2);\n\nINSERT INTO missing VALUES (3);\nCOMMIT; DELETE FROM t");
  await expect(page.locator("#outcome p")).toHaveText([
    "Statement 4, at line 5: no such table: missing; the whole transaction is rolled back",
    "Not run: the remaining 2 statements.",
  ]);
  await expect(summaries(page)).toHaveText([/^1 row changed.* ms$/, /^Done/, /rolled back$/, "Failed"]);
  expect(await count(cluster)).toBe("1");
});

test("foreign keys follow the node's option", async ({ cluster, page }) => {
  await open(cluster, page, 1, "--http-foreign-keys", "off");
  await run(page, "PRAGMA foreign_keys");
  await expect(page.locator(".value")).toHaveText("0");
});

test("a double click and a held key each run a script once", async ({ cluster, page }) => {
  await open(cluster, page);
  await page.locator("#statement").fill("INSERT INTO t VALUES (1)");
  await button(page, "Run").hover();
  // The script ends between the two halves.
  for (const clickCount of [1, 2]) {
    await page.mouse.down({ clickCount });
    await page.mouse.up({ clickCount });
    await expect(page.locator("#results")).toContainText(/1 rows? changed/);
    await expect(button(page, "Run")).toBeEnabled();
  }
  expect(await count(cluster)).toBe("1");
  for (const [field, keys] of [["#statement", ["Control", "Enter"]], ["#database", ["Enter"]], ["#run", ["Enter"]]]) {
    await page.locator(field).focus();
    for (const key of [...keys, "Enter", "Enter"]) {
      await page.keyboard.down(key);
      await expect(button(page, "Run")).toBeEnabled();
    }
    for (const key of keys) await page.keyboard.up(key);
  }
  expect(await count(cluster)).toBe("4");
});

test("a request that the browser repeats runs once", async ({ cluster, page }) => {
  const node = await open(cluster, page);
  let sent = 0;
  await page.goto(await cluster.proxy(node, async ({ request, bytes, browser }) => {
    if (!request.startsWith("POST")) return browser.write(bytes);
    if (/^HTTP/.test(bytes) && ++sent > 1) return browser.write(bytes);
    await expect.poll(() => count(cluster)).not.toBe("0");
    browser.resetAndDestroy();
  }));
  await expect(page.locator("#members")).toContainText("leads");
  await run(page, "INSERT INTO t VALUES (1)");
  await expect(page.locator("#sql")).toContainText("may have been carried out");
  expect([sent, await count(cluster)]).toEqual([2, "1"]);
});

for (const signal of ["SIGKILL", "SIGSTOP"]) {
  test(`after ${signal}, a write without a result may have been carried out`, async ({ cluster, page }) => {
    const node = await open(cluster, page);
    await submit(page, `INSERT INTO t VALUES (1); INSERT INTO t ${ENDLESS}`);
    await expect(summaries(page)).toHaveText([/^1 row changed/, /^Running…/]);
    node.signal(signal);
    await expect(page.locator("#outcome")).toContainText("From statement 2 on, the script may have been carried out");
    await expect(button(page, "Run")).toBeEnabled();
  });
}

test("a lost query has changed nothing", async ({ cluster, page }) => {
  const node = await open(cluster, page);
  await submit(page, ENDLESS);
  await expect(summaries(page)).toHaveText(/^Running…/);
  await node.kill();
  await expect(page.locator("#outcome")).toContainText("it has changed nothing");
});

test("a large result shows its first rows", async ({ cluster, page }) => {
  await open(cluster, page);
  await run(page, `BEGIN; ${ENDLESS.replace("count(*)", "i")}; SELECT zeroblob(20000000); ${numbers(9000)} INSERT INTO t SELECT i FROM n RETURNING a; COMMIT`);
  const [, endless, blob, write] = await page.locator(".result").all();
  await expect(endless).toContainText("The first 500 rows. There are more");
  await expect(endless.locator("tbody tr")).toHaveCount(500);
  await expect(blob).toContainText("the beginning of 19.1 MiB");
  await expect(write).toContainText("9,000 rows changed");
  expect(await count(cluster)).toBe("9000");

  await run(page, `BEGIN; ${"INSERT INTO t VALUES (1);".repeat(598)} COMMIT`);
  await expect(page.locator("#results")).toContainText("100 earlier statements ran without an error");
  await expect(page.locator(".result")).toHaveCount(500);
});

test("a running statement can be cancelled", async ({ cluster, page }) => {
  const node = await open(cluster, page);
  for (const [sql, outcome] of [
    [`${ENDLESS}; INSERT INTO t VALUES (1)`, /Statement 1, at line 1: interrupted(?!.*carried out).*Not run/],
    [`INSERT INTO t ${ENDLESS}`, /Statement 1, at line 1: interrupted(?!.*carried out)/],
    [`BEGIN; INSERT INTO t VALUES (1); INSERT INTO t ${ENDLESS}; COMMIT`, /Statement 3, at line 1: interrupted.*; the whole transaction is rolled back/],
  ]) {
    await submit(page, sql);
    await expect(page.locator("#statements")).toContainText("count(*) FROM n");
    await button(page, "Cancel").click();
    await expect(page.locator("#outcome")).toContainText(outcome);
    await expect(summaries(page).last()).toHaveText("Cancelled");
    await expect.poll(() => cluster.dq("statements", "--server", node.address, "--json")).toBe("[]\n");
    await expect(page.locator("#statements")).toContainText("No client");
  }
  expect(await count(cluster)).toBe("0");
});

test("a cancelled write that waits for the lock is not carried out", async ({ cluster, page }) => {
  const node = await open(cluster, page);
  const holder = await page.context().newPage();
  await holder.goto(node.url);
  await submit(holder, `BEGIN IMMEDIATE; ${ENDLESS}`);
  await expect(summaries(holder)).toHaveText([/^Done/, /^Running…/]);
  await submit(page, "INSERT INTO t VALUES (1)");
  await expect(summaries(page)).toHaveText(/^Running…/);
  await button(page, "Cancel").click();
  await expect(page.locator("#outcome")).toContainText(/Statement 1(?!.*carried out)/);
  await button(holder, "Cancel").click();
  await expect(holder.locator("#outcome")).toContainText("rolled back");
  expect(await count(cluster)).toBe("0");
});

test("a stopping node says so", async ({ cluster, page }) => {
  const node = await open(cluster, page);
  await submit(page, `INSERT INTO t ${ENDLESS}`);
  await expect(summaries(page)).toHaveText(/^Running…/);
  node.signal("SIGTERM");
  await expect(page.locator("#outcome")).toContainText(/the node is stopping: (?!.*carried out)/);
});

test("a proxy's refusal means that nothing was run", async ({ cluster, page }) => {
  await open(cluster, page);
  await page.route("**/page/run?*", (route) => route.fulfill({ status: 413, body: "<h1>Too large</h1>" }));
  await run(page, "INSERT INTO t VALUES (1)");
  await expect(page.locator("#outcome")).toContainText("Nothing was run: a proxy answers with status 413");
});

test("a reload keeps the SQL and the database, and ends the running script", async ({ cluster, page }) => {
  const node = await open(cluster, page);
  await page.locator("#database").fill("other");
  await submit(page, ENDLESS);
  await expect(page.locator("#statements")).toContainText("count(*) FROM n");
  await page.reload();
  await expect(page.locator("#statement")).toBeVisible();
  await expect(page.locator("#statement")).toHaveValue(ENDLESS);
  await expect(page.locator("#database")).toHaveValue("other");
  await expect(page.locator("#outcome")).toContainText("Leaving the page has cancelled the script");
  await expect.poll(() => cluster.dq("statements", "--server", node.address, "--json")).toBe("[]\n");
});

test("a write creates a database only after the user has agreed", async ({ cluster, page }) => {
  const node = await open(cluster, page);
  const databases = async () => (await (await fetch(`${node.url}page.json`)).json()).databases.map(([name]) => name);
  for (const [name, hint] of [["app ", "spaces around it"], ["ap", "no such database"]]) {
    await page.locator("#database").fill(name);
    await expect(page.locator("#naming")).toContainText(hint);
    await run(page, "SELECT * FROM t");
    await expect(page.locator("#outcome")).toContainText(`The database "${name}" does not exist`);
    await run(page, "CREATE TABLE t (a); INSERT INTO t VALUES (1)");
    await expect(page.locator("#outcome")).toContainText("Nothing was run");
    expect(await cluster.sql(name, "SELECT count(*) FROM sqlite_schema")).toBe("0");
  }
  await button(page, "Create it and run").dblclick();
  await expect.poll(databases).toEqual(["ap", "app"]);
  await expect(page.locator("#naming")).toBeEmpty();
  expect(await cluster.sql("ap", "SELECT count(*) FROM t")).toBe("1");
});

test("the list of tables follows the console", async ({ cluster, page }) => {
  await open(cluster, page);
  await button(page, "app").click();
  await expect(page.locator("#tables td:first-child")).toHaveText(["t"]);
  await run(page, "DROP TABLE t; CREATE TABLE u (a)");
  await expect(page.locator("#tables td:first-child")).toHaveText(["u"]);
});

test("a write's result has the rows of triggers and foreign keys, and those that stay after an error", async ({ cluster, page }) => {
  await open(cluster, page);
  await cluster.sql("app", `CREATE VIEW v AS SELECT * FROM t; CREATE TRIGGER g INSTEAD OF INSERT ON v BEGIN INSERT INTO t VALUES (new.a); END;
    CREATE TABLE p (a UNIQUE); CREATE TABLE c (a REFERENCES p (a) ON DELETE CASCADE);
    INSERT INTO p VALUES (9); ${numbers(50)} INSERT INTO c SELECT 9 FROM n`);
  await run(page, "INSERT INTO v VALUES (1), (2), (3); DELETE FROM p; INSERT OR FAIL INTO p VALUES (1), (2), (1)");
  await expect(summaries(page)).toHaveText([/^3 rows changed through triggers/, /^1 row changed, and 50 more through/, /^Failed, but.* stored: 2 rows changed$/]);
  await run(page, "CREATE UNIQUE INDEX u ON t (a); INSERT OR FAIL INTO v VALUES (4), (5), (1)");
  await expect(summaries(page).last()).toHaveText(/^Failed after 2 rows changed through.* only if/);
  for (const sql of ["INSERT INTO p VALUES (3), (1)", "BEGIN; INSERT OR FAIL INTO p VALUES (3), (1)"]) {
    await run(page, sql);
    await expect(summaries(page).last()).toHaveText("Failed");
  }
  expect(await cluster.sql("app", "SELECT group_concat(a) FROM p")).toBe("1,2");
});

test("what is not plain text is marked", async ({ cluster, page }) => {
  await open(cluster, page);
  await run(page, String.raw`SELECT 'a' || char(13, 10) || 'b', 'a\r' || char(10) || 'b', CAST(x'61ff62' AS TEXT), 'a' || char(0) || 'b'`);
  const cells = await page.locator(".value").evaluateAll((all) => all.map((cell) => [cell.textContent, cell.querySelector("mark")?.textContent, cell.title]));
  expect(cells).toEqual([["a\\r\nb", "\\r", "text"], ["a\\r\nb", undefined, "text"], ["a\\xffb", "\\xff", "text"], ["x'610062'", undefined, "blob or text"]]);
});

test("a setting that no statement uses gets a note", async ({ cluster, page }) => {
  await open(cluster, page);
  await run(page, "PRAGMA foreign_keys = OFF");
  await expect(page.locator("#outcome")).toContainText("this setting has ended");
  await run(page, "PRAGMA foreign_keys = OFF; SELECT 1");
  await expect(page.locator("#outcome")).toBeEmpty();
});

test("a slow statement shows its time, and the chart says that it is beyond its scale", async ({ cluster, page }) => {
  await open(cluster, page);
  await submit(page, ENDLESS);
  await expect(summaries(page)).toHaveText(/^Running… ([6-9]|\d\d) s/);
  await button(page, "Cancel").click();
  await expect(page.locator("#durations")).toContainText("≥5000");
});

test("a write during a failover runs once, and none runs without a majority", async ({ cluster, page }) => {
  await open(cluster, page, 3);
  const [leader, other] = cluster.nodes;
  await submit(page, "SELECT 1");
  await expect(page.locator(".value")).toHaveText("1");
  await submit(page, `INSERT INTO t ${ENDLESS.replace("FROM n)", "FROM n WHERE i < 10000000)")}`);
  await expect(summaries(page)).toHaveText(/^Running…|^1 row/);
  await leader.kill();
  await expect(summaries(page)).toHaveText(/^1 row changed/, { timeout: 90_000 });
  expect(await count(cluster)).toBe("1");

  await other.kill();
  await expect(page.locator("#members .bad")).toHaveCount(2);
  await expect(page.locator("#members")).not.toContainText("leads");
  await submit(page, "INSERT INTO t VALUES (2)");
  await expect(page.locator("#outcome")).toContainText("no leader");
  other.start();
  await expect(page.locator("#members")).toContainText("leads");
  expect(await count(cluster)).toBe("1");
});
