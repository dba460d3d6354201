import { execFileSync } from "node:child_process";

export default {
  testMatch: process.env.DQ_PICTURE ? "picture.js" : "*.spec.js",
  // The limits only end a test that hangs.
  timeout: 120_000,
  expect: { timeout: 30_000 },
  fullyParallel: true,
  workers: 3,
  reporter: "list",
  use: {
    locale: "en-GB",
    launchOptions: { executablePath: execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim() },
  },
};
