// Takes the README's picture, of a cluster under a changing load.
// From this directory: DQ_BINARY=/path/to/dq-server DQ_PICTURE=1 npx playwright test --output ../../target/dashboard

import { expect, numbers, run, test } from "./fixtures.js";

test.use({ viewport: { width: 1100, height: 800 } });

test("the README's picture", async ({ cluster, page }) => {
  test.setTimeout(0);
  const [node] = await cluster.start(3);
  await cluster.sql("app", "CREATE TABLE note (id INTEGER PRIMARY KEY, text TEXT, stars REAL)");
  await cluster.sql("sales", `CREATE TABLE sale AS ${numbers(100_000)} SELECT i AS id, i % 97 AS amount FROM n`);
  const post = async (route, body) => {
    const response = await fetch(`${node.url}db/${route}`, { method: "POST", body });
    expect(await response.text()).not.toContain("error");
  };
  for (const began = Date.now(); Date.now() < began + 285_000; ) {
    await post("execute", "INSERT INTO note (text, stars) VALUES ('note ' || hex(randomblob(3)), abs(random() % 50) / 10.0)");
    for (let read = 0; read < 3; read++) await post("query", "SELECT max(id) FROM note");
    await page.waitForTimeout(60 + 25 * Math.sin((Date.now() - began) / 25_000));
  }
  await page.goto(node.url);
  await run(page, "SELECT * FROM note ORDER BY id DESC LIMIT 2");
  await page.locator("#statement").blur();
  await expect(page.locator("#verdict")).toContainText("Healthy");
  const { y, height } = await page.locator("section:has(#databases)").boundingBox();
  const clip = { x: 0, y: 0, width: 1100, height: y + height + 10 };
  await page.screenshot({ path: `${import.meta.dirname}/../../docs/dashboard.png`, fullPage: true, clip });
});
