import { defineConfig } from "@playwright/test";
import { setup } from "./testnet.js";

export default defineConfig({
  // The tests share one testnet, and run in the order of their files' names.
  workers: 1,
  reporter: [["list"], ["json", { outputFile: "test-results/report.json" }]],
  timeout: 300_000,
  expect: { timeout: 60_000 },
  use: {
    baseURL: setup.sites[0].api,
    actionTimeout: 60_000,
    // Text that is still fading in has too little contrast for axe.
    contextOptions: { reducedMotion: "reduce" },
    // The provider's certificate is self-signed.
    ignoreHTTPSErrors: true,
    launchOptions: {
      executablePath: setup.chromium,
      env: { ...setup.environment, HOME: setup.scratch },
      args: ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.*"],
    },
  },
});
