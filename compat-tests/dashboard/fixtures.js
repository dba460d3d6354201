// Real nodes for each test, and the steps that a user takes on the page.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, openSync, writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { join } from "node:path";
import { promisify } from "node:util";

import { test as base, expect } from "@playwright/test";

export { expect };

export const ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

export const numbers = (count) => `WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${count})`;

let portsTaken = 0;

/** Returns a free port of this worker's own range, which lies below those of outgoing connections. */
async function freePort() {
  for (;;) {
    const port = 12_000 + 500 * base.info().parallelIndex + (portsTaken++ % 500);
    const server = createServer().listen(port, "127.0.0.1");
    const [listening] = await Promise.allSettled([once(server, "listening")]);
    await new Promise((resolve) => server.close(resolve));
    if (listening.status === "fulfilled") return port;
  }
}

class Cluster {
  nodes = [];
  /** What clients and nodes need to get in. */
  credentials = [];
  /** Where HTTP listens. */
  httpHost = "127.0.0.1";
  #proxies = [];

  constructor(dir) {
    this.dir = dir;
    mkdirSync(dir, { recursive: true });
  }

  async dq(...args) {
    return (await promisify(execFile)(process.env.DQ_BINARY, args, { cwd: this.dir })).stdout;
  }

  /** Starts voters, of which the first leads. */
  async start(count, ...options) {
    for (let at = 0; at < count; at++) {
      const [address, port] = [`127.0.0.1:${await freePort()}`, await freePort()];
      const joining = at > 0 ? ["--join", this.nodes[0].address] : [];
      const args = ["run", "--address", address, "--dir", `node${at}`, "--http", `${this.httpHost}:${port}`, ...joining];
      const log = openSync(join(this.dir, `node${at}.log`), "a");
      const node = {
        address,
        port,
        url: `http://127.0.0.1:${port}/`,
        start: () => {
          node.process = spawn(process.env.DQ_BINARY, [...args, ...this.credentials, ...options], { cwd: this.dir, stdio: ["ignore", log, log] });
        },
        signal: (name) => node.process.kill(name),
        kill: async () => node.process.kill("SIGKILL") && once(node.process, "exit"),
      };
      this.nodes.push(node);
      node.start();
      await this.dq("status", "--server", this.nodes.map((it) => it.address).join(), "--wait", "60", ...this.credentials);
    }
    return this.nodes;
  }

  async sql(database, sql) {
    const servers = this.nodes.map((node) => node.address).join();
    return (await this.dq("sql", "--server", servers, "--database", database, ...this.credentials, sql)).trim();
  }

  /** Writes the file `users.json`, from each name's password, permissions and databases. */
  setUsers(users) {
    const all = Object.entries(users).map(([username, [password, perms, databases]]) => ({ username, password, perms, databases }));
    writeFileSync(join(this.dir, "users.json"), JSON.stringify(all));
  }

  /** Relays connections to a node's HTTP port. `relay` decides what becomes of each part of a response. */
  async proxy(node, relay) {
    const server = createServer((browser) => {
      const upstream = connect(node.port, "127.0.0.1");
      let request = "";
      browser.on("data", (bytes) => {
        if (/^[A-Z]+ \//.test(bytes)) request = String(bytes);
        upstream.write(bytes);
      });
      upstream.on("data", (bytes) => relay({ request, bytes, browser }));
      for (const [one, other] of [[browser, upstream], [upstream, browser]]) one.on("error", () => {}).on("close", () => other.destroy());
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    this.#proxies.push(server);
    return `http://127.0.0.1:${server.address().port}/`;
  }

  async stop() {
    for (const server of this.#proxies) server.close();
    await Promise.all(this.nodes.map((node) => node.kill()));
  }
}

export const test = base.extend({
  // Every test also checks that the page throws nothing, breaks no rule of its policy, and opens no dialog.
  cluster: async ({ page }, use, info) => {
    const faults = [];
    page.on("pageerror", (error) => faults.push(error.stack));
    page.on("console", (message) => /Content Security|Trusted/.test(message.text()) && faults.push(message.text()));
    page.on("dialog", (dialog) => faults.push(dialog.message()) && dialog.dismiss());
    const cluster = new Cluster(info.outputPath("cluster"));
    await use(cluster);
    await cluster.stop();
    expect(faults).toEqual([]);
  },
});

export const button = (page, name) => page.getByRole("button", { name, exact: true });

export async function submit(page, sql) {
  await page.locator("#statement").fill(sql);
  await page.locator("#statement").press("Control+Enter");
}

/** Runs a script to its end. */
export async function run(page, sql) {
  await submit(page, sql);
  await expect(button(page, "Run")).toBeEnabled();
}

/** Waits until the page has drawn new answers of its node. */
export async function refreshed(page) {
  for (let round = 0; round < 2; round++) await Promise.all(["**/page.json", "**/status"].map((url) => page.waitForResponse(url)));
}

/** Stands for the user at the browser's dialog for a password. Change `username` and `password` for later dialogs. */
export async function userAtDialog(page, username, password) {
  const user = { username, password, dialogs: 0 };
  const session = await page.context().newCDPSession(page);
  // A request can end before it is answered.
  const send = (method, params) => session.send(method, params).catch(() => {});
  session.on("Fetch.requestPaused", ({ requestId }) => send("Fetch.continueRequest", { requestId }));
  session.on("Fetch.authRequired", ({ requestId }) => {
    user.dialogs++;
    const authChallengeResponse = { response: "ProvideCredentials", username: user.username, password: user.password };
    send("Fetch.continueWithAuth", { requestId, authChallengeResponse });
  });
  await session.send("Fetch.enable", { handleAuthRequests: true });
  return user;
}
