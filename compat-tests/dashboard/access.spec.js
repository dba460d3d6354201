// Passwords, rights and TLS.

import { execFileSync } from "node:child_process";
import { X509Certificate, createHash } from "node:crypto";
import { mkdirSync, readFileSync } from "node:fs";
import { join } from "node:path";

import { ENDLESS, button, expect, refreshed, run, test, userAtDialog } from "./fixtures.js";

const USERS = ["--http-auth", "users.json"];

test("a changed password asks for a login, after which the page goes on", async ({ cluster, page }) => {
  cluster.setUsers({ ops: ["old", ["all"]] });
  const [node] = await cluster.start(1, ...USERS);
  const user = await userAtDialog(page, "ops", "old");
  await page.goto(node.url);
  await expect(page.locator("#members")).toContainText("leads");

  cluster.setUsers({ ops: ["changed", ["all"]] });
  await expect(page.locator("#verdict")).toContainText("wrong user name or password");
  await expect(page.locator(".good")).toHaveCount(0);
  expect(user.dialogs).toBe(1);
  user.password = "changed";
  await button(page, "Log in").click();
  await expect(page.locator("#members")).toContainText("leads");
  await expect(page.locator(".old")).toHaveCount(0);

  // A login in another tab counts too.
  cluster.setUsers({ ops: ["changed again", ["all"]] });
  await expect(button(page, "Log in")).toBeVisible();
  const other = await page.context().newPage();
  await userAtDialog(other, "ops", "changed again");
  await other.goto(node.url);
  await expect(page.locator("#members")).toContainText("leads");
  expect(user.dialogs).toBe(2);
});

test("a password in the URL works", async ({ cluster, page }) => {
  cluster.setUsers({ ops: ["word", ["all"]] });
  const [node] = await cluster.start(1, ...USERS);
  await page.goto(node.url.replace("//", "//ops:word@"));
  await expect(page.locator("#members")).toContainText("leads");
  await run(page, "SELECT 6 * 7");
  await expect(page.locator(".value")).toHaveText("42");
});

test("a limited user sees only their databases, and is told which permission is missing", async ({ cluster, page }) => {
  cluster.setUsers({ ops: ["word", ["all"]], reports: ["word", ["ui", "query"], ["sales"]] });
  const [, follower] = await cluster.start(2, ...USERS, "--slow-statement-ms", "100", "--statement-timeout", "500");
  await cluster.sql("payroll", "CREATE TABLE t (a)");
  await userAtDialog(page, "reports", "word");
  await page.goto(follower.url);
  await expect(page.locator("#verdict")).toContainText('missing permission "status"');
  await expect(page.locator("#databases")).toContainText("There is none for which you have the permission query");
  await expect(page.locator("#statement")).toBeVisible();

  await cluster.sql("sales", "CREATE TABLE t (a)");
  for (const name of ["payroll", "sales"]) await expect(cluster.sql(name, `${ENDLESS} AS ${name}`)).rejects.toThrow();
  await expect(page.locator("#slow")).toContainText("AS sales");
  await expect(page.locator("body")).not.toContainText("payroll");
  await expect(page.locator("#database")).toHaveValue("sales");
  await run(page, "SELECT count(*) FROM t; INSERT INTO t VALUES (1)");
  await expect(page.locator("#outcome")).toContainText('Statement 2, at line 1: not authorized: missing permission "execute" for database "sales"');
  await page.locator("#database").fill("payroll");
  await run(page, "SELECT * FROM t");
  await expect(page.locator("#outcome")).toContainText('missing permission "query" for database "payroll"');
  expect(await cluster.sql("sales", "SELECT count(*) FROM t")).toBe("0");
});

test("a visitor of a public page can log in for the console", async ({ cluster, page }) => {
  cluster.setUsers({ "*": [undefined, ["ui", "status"]], ops: ["word", ["all"]] });
  const [node] = await cluster.start(1, ...USERS);
  await userAtDialog(page, "ops", "word");
  await page.goto(node.url);
  await page.locator("#database").fill("app");
  await run(page, "SELECT 6 * 7");
  await expect(page.locator("#outcome")).toContainText('missing permission "query"');
  await button(page, "Log in").click();
  await refreshed(page);
  await run(page, "SELECT 6 * 7");
  await expect(page.locator(".value")).toHaveText("42");
});

test("TLS works with a password", async ({ cluster, playwright, launchOptions }) => {
  await cluster.dq("cert", "ca");
  await cluster.dq("cert", "node", "node", "127.0.0.1");
  cluster.credentials = ["--tls-cert", "node.crt", "--tls-key", "node.key", "--tls-ca", "ca.crt"];
  cluster.setUsers({ ops: ["word", ["all"]] });
  const [node] = await cluster.start(1, ...USERS);
  // Chromium does the handshake itself, and trusts only this key.
  const key = new X509Certificate(readFileSync(join(cluster.dir, "node.crt"))).publicKey.export({ type: "spki", format: "der" });
  const args = [`--ignore-certificate-errors-spki-list=${createHash("sha256").update(key).digest("base64")}`];
  await using browser = await playwright.chromium.launch({ ...launchOptions, args });
  const page = await browser.newPage({ httpCredentials: { username: "ops", password: "word" } });
  await page.goto(node.url.replace("http", "https"));
  await expect(page.locator("#members")).toContainText("leads");
  await run(page, "SELECT 6 * 7");
  await expect(page.locator(".value")).toHaveText("42");
});

test("TLS works with a client's certificate, and its rights", async ({ cluster, browser }) => {
  await cluster.dq("secret", "secret");
  cluster.credentials = ["--secret-file", "secret"];
  await cluster.dq("cert", "client", "web", "--read", "app", ...cluster.credentials);
  const [node] = await cluster.start(1);
  await cluster.sql("app", "CREATE TABLE t (a)");
  const [origin, file] = [`https://127.0.0.1:${node.port}`, join(cluster.dir, "web.pem")];
  await using page = await browser.newPage({ ignoreHTTPSErrors: true, clientCertificates: [{ origin, certPath: file, keyPath: file }] });
  await page.goto(origin);
  await expect(page.locator("#members")).toContainText("leads");
  await expect(page.locator("#backup")).not.toContainText("valid until");
  await run(page, "SELECT count(*) FROM t; DELETE FROM t");
  await expect(page.locator(".value")).toHaveText("0");
  await expect(page.locator("#outcome")).toContainText('missing write access to database "app"');
});

test("a browser that trusts the certificate for HTTP logs in to a node with a secret", async ({ cluster, playwright, launchOptions }) => {
  await cluster.dq("secret", "secret");
  await cluster.dq("cert", "ca");
  await cluster.dq("cert", "node", "web", "dq.test");
  // Chromium keeps the authorities that its user imports in this store.
  const store = join(cluster.dir, ".pki/nssdb");
  mkdirSync(store, { recursive: true });
  execFileSync("certutil", ["-d", `sql:${store}`, "-N", "--empty-password"]);
  execFileSync("certutil", ["-d", `sql:${store}`, "-A", "-t", "C,,", "-n", "dq", "-i", join(cluster.dir, "ca.crt")]);

  cluster.setUsers({ ops: ["word", ["all"]] });
  cluster.credentials = ["--secret-file", "secret"];
  cluster.httpHost = "0.0.0.0";
  const [node] = await cluster.start(1, ...USERS, "--http-cert", "web.crt", "--http-key", "web.key");
  await using browser = await playwright.chromium.launch({
    ...launchOptions,
    args: ["--host-resolver-rules=MAP dq.test 127.0.0.1", "--no-proxy-server"],
    env: { ...process.env, HOME: cluster.dir },
  });
  const page = await browser.newPage();
  const user = await userAtDialog(page, "ops", "word");
  await page.goto(`http://dq.test:${node.port}`);
  await expect(page.locator("body")).toContainText("begin the address with https://");
  expect(user.dialogs).toBe(0);

  await page.goto(`https://dq.test:${node.port}`);
  await expect(page.locator("#members")).toContainText("leads");
  await run(page, "SELECT 6 * 7");
  await expect(page.locator(".value")).toHaveText("42");
  expect(user.dialogs).toBe(1);
});
