// Old data looks old.

import { expect, test } from "./fixtures.js";

const LOST = /No answer from this node since \d\d:\d\d:\d\d/;

for (const [fault, begin, end] of [
  ["frozen", (node) => node.signal("SIGSTOP"), (node) => node.signal("SIGCONT")],
  ["killed", (node) => node.kill(), (node) => node.start()],
]) {
  test(`the page of a ${fault} node shows nothing as healthy, links to the others, and recovers`, async ({ cluster, page }) => {
    const [leader, ...others] = await cluster.start(3);
    await page.goto(leader.url);
    await expect(page.locator("#verdict")).toContainText("Healthy");
    await expect(page.locator("#members .good")).toHaveCount(3);

    await begin(leader);
    await expect(page.locator("#verdict")).toContainText(LOST);
    await expect(page.locator(".good")).toHaveCount(0);
    await expect(page.locator("body")).not.toContainText(/Healthy|leads|follows/);
    await expect(page.locator("h2", { hasText: "as of" })).toHaveCount(6);
    const links = await page.locator("header a").evaluateAll((all) => all.map((link) => link.href));
    expect(links.sort()).toEqual(others.map((node) => node.url).sort());

    await end(leader);
    await expect(page.locator("#verdict")).toContainText("Healthy");
    await expect(page.locator(".old")).toHaveCount(0);
  });
}

test("silent members do not make a node that answers look lost", async ({ cluster, page }) => {
  const [leader, follower, own] = await cluster.start(3);
  await page.goto(own.url);
  await expect(page.locator("#verdict")).toContainText("Healthy");
  const verdicts = await page.locator("#verdict").evaluateHandle((verdict) => {
    const seen = new Set();
    new MutationObserver(() => seen.add(verdict.textContent)).observe(verdict, { subtree: true, childList: true, characterData: true });
    return seen;
  });

  for (const node of [leader, follower]) node.signal("SIGSTOP");
  await expect(page.locator("#members .bad")).toHaveCount(2);
  await expect(page.locator("#verdict")).toHaveClass(/bad/);
  await expect(page.locator("#databases")).toContainText("Only a leader");
  await expect(page.locator("#statements-missing")).toContainText(leader.address);
  await expect(page.locator("header")).not.toContainText("pass all current nodes");
  expect((await verdicts.evaluate((seen) => [...seen])).join()).not.toMatch(LOST);
});

test("a report that does not arrive ends the verdict of the last one", async ({ cluster, page }) => {
  const [node] = await cluster.start(1);
  let isHeld = false;
  await page.goto(await cluster.proxy(node, ({ request, bytes, browser }) => (isHeld && request.startsWith("GET /status")) || browser.write(bytes)));
  await expect(page.locator("#members")).toContainText("leads");
  isHeld = true;
  await expect(page.locator("#verdict")).toContainText("has been unknown since");
  await expect(page.locator(".good")).toHaveCount(0);
  isHeld = false;
  await expect(page.locator("#members")).toContainText("leads");
});
