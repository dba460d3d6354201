// The lists: slow statements, refreshes, layout, and markup in users' text.

import { ENDLESS, button, expect, refreshed, run, submit, test } from "./fixtures.js";

const SLOW = ["--slow-statement-ms", "100"];

/** Runs a query over HTTP that ends at its timeout. */
async function timeOut(node, db, q) {
  const response = await fetch(`${node.url}db/query?${new URLSearchParams({ db, q, timeout: "500ms" })}`);
  expect(response.status).toBe(504);
}

test("any member lists the slow statements of all, also those that have timed out", async ({ cluster, page }) => {
  const [leader, other, own] = await cluster.start(3, ...SLOW, "--statement-timeout", "1500");
  await expect(cluster.sql("app", `${ENDLESS} AS of_the_shell`)).rejects.toThrow();
  await timeOut(other, "app", `${ENDLESS} AS over_http`);
  await page.goto(own.url);
  await expect(page.locator("#slow tr", { hasText: "of_the_shell" })).toContainText(leader.address);
  await expect(page.locator("#slow")).toContainText("over_http");
  await expect(page.locator("#slow-missing")).toBeEmpty();

  await other.kill();
  await expect(page.locator("#slow-missing")).toContainText(other.address);
});

test("a member that records no slow statements is named", async ({ cluster, page }) => {
  const [node] = await cluster.start(1);
  await page.goto(node.url);
  await expect(page.locator("#slow-missing")).toContainText(`--slow-statement-ms, which is off on ${node.address}`);
});

test("a refresh keeps the focus, the selection and the scroll position", async ({ cluster, page }) => {
  const [node] = await cluster.start(3, ...SLOW);
  await cluster.sql("db-0", `CREATE TABLE t (a)`);
  await Promise.all(Array.from({ length: 20 }, (_, at) => cluster.sql(`db-${at + 1}`, "CREATE TABLE t (a)")));
  for (const name of ["first", "second"]) await timeOut(node, "db-0", `${ENDLESS} AS ${name}`);
  await page.goto(node.url);
  const link = page.locator("#members a").first();
  await link.focus();
  await refreshed(page);
  await expect(link).toBeFocused();

  const list = page.locator("#databases").locator("..");
  await button(page, "db-9").focus();
  await page.locator("#slow").getByText("AS first").evaluate((cell) => getSelection().selectAllChildren(cell));
  const scrolled = () => list.evaluate((it) => [it.scrollTop, scrollY]);
  const before = await scrolled();
  expect(Math.min(...before)).toBeGreaterThan(0);
  // The selected row moves to the top, and the focused one gets a neighbour.
  await timeOut(node, "db-0", `${ENDLESS} AS first`);
  await cluster.sql("db-99", "CREATE TABLE t (a)");
  await refreshed(page);
  await expect(page.locator("#slow td.sql", { hasText: ENDLESS })).toHaveText([/first/, /second/]);
  await expect(button(page, "db-99")).toBeAttached();
  await expect(button(page, "db-9")).toBeFocused();
  expect(await page.evaluate(() => String(getSelection()))).toBe(`${ENDLESS} AS first`);
  expect(await scrolled()).toEqual(before);
});

test("long names and errors break no layout", async ({ cluster, page }) => {
  const [node] = await cluster.start(1, ...SLOW);
  const name = "customer_orders_production_".repeat(7);
  await cluster.sql(name, `CREATE TABLE ${name} (a)`);
  await timeOut(node, name, ENDLESS);
  await page.goto(node.url);
  await page.locator("#database").fill(name);
  await button(page, name).click();
  await expect(page.locator("#tables")).toContainText(name);
  await run(page, `SELECT * FROM ${"missing".repeat(50)}`);
  await expect(page.locator("#slow")).toContainText(ENDLESS);
  for (const width of [1280, 760, 400]) {
    await page.setViewportSize({ width, height: 800 });
    const overflowing = await page.locator("html, section, :has(> #databases, > #tables)").evaluateAll((all) =>
      all.filter((it) => it.scrollWidth > it.clientWidth).map((it) => it.textContent.slice(0, 60)));
    expect(overflowing).toEqual([]);
    expect((await page.locator("#slow").getByText(ENDLESS).boundingBox()).width).toBeGreaterThan(250);
  }
});

test("markup in a value, a name, an error and a statement stays text", async ({ cluster, page }) => {
  const [node] = await cluster.start(1, ...SLOW);
  const markup = "<img src=x onerror=alert(1)>&amp;";
  await cluster.sql(markup, `CREATE TABLE "${markup}" ("${markup}"); INSERT INTO "${markup}" VALUES ('${markup}')`);
  await timeOut(node, markup, `${ENDLESS} AS "${markup}"`);
  await page.goto(node.url);
  await button(page, markup).click();
  await page.locator("#database").fill(markup);
  await run(page, `SELECT * FROM "${markup}"; SELECT * FROM "no ${markup}"`);
  for (const place of [".result th", ".value", "#outcome", "#listed", "#tables", "#slow td.name", "#slow td.sql"]) {
    await expect(page.locator(place).filter({ hasText: markup }).first()).toBeAttached();
  }
  await submit(page, `${ENDLESS} WHERE '${markup}' IS NOT NULL`);
  await expect(page.locator("#statements td.sql")).toContainText(markup);
  await expect(page.locator("img")).toHaveCount(0);
});

test("the page works below a path, and loads nothing from elsewhere", async ({ cluster, page }) => {
  const [node] = await cluster.start(1);
  const strays = [];
  await page.route("**", (route) => {
    const url = route.request().url();
    if (!url.startsWith(`${node.url}dq/`)) strays.push(url);
    return route.continue({ url: url.replace("/dq/", "/") });
  });
  await page.goto(`${node.url}dq/`);
  await run(page, "SELECT 6 * 7");
  await expect(page.locator(".value")).toHaveText("42");
  await expect(page.locator("#members")).toContainText("leads");
  expect(strays).toEqual([]);
});

test("of similar slow statements, the slowest keeps its values", async ({ cluster, page }) => {
  const [node] = await cluster.start(1, "--slow-statement-ms", "1", "--statement-timeout", "3000");
  const counting = (name, limit) => `${ENDLESS.replace("FROM n)", `FROM n LIMIT ${limit})`)} WHERE '${name}' NOT NULL`;
  await expect(cluster.sql("app", counting("alice", 9e12))).rejects.toThrow();
  await cluster.sql("app", counting("bob", 100_000));
  await page.goto(node.url);
  await expect(page.locator("#slow tr", { hasText: "alice" }).locator("td").nth(2)).toContainText("2");
  await expect(page.locator("#slow")).not.toContainText("bob");
});
