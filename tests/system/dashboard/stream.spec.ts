import { once } from "node:events";
import { type AddressInfo, type Socket, connect, createServer } from "node:net";
import { expect } from "@playwright/test";
import { test } from "./browser.js";
import { application, krakectl, setup } from "./testnet.js";

const [home] = setup.sites;

test("the stream resumes with what happened while it was broken", async ({ page }) => {
  const [open, wire] = [new Set<Socket>(), { isCut: false, answers: "" }];
  const proxy = createServer((browser) => {
    if (wire.isCut) return browser.destroy();
    const node = connect(Number(new URL(home.api).port), "127.0.0.1");
    node.on("data", (part) => (wire.answers += part));
    browser.pipe(node).pipe(browser);
    for (const end of [browser, node]) open.add(end.on("error", () => {}));
  }).listen(0, "127.0.0.1");
  await once(proxy, "listening");
  const address = `http://127.0.0.1:${(proxy.address() as AddressInfo).port}`;
  await page.goto(krakectl("dashboard --no-browser").trim().replace(home.api, address));
  await page.getByRole("link", { name: "Applications" }).first().click();
  const row = (name: string) => page.getByRole("row").filter({ hasText: name });
  krakectl("apply -f -", application("default", "before"));
  await expect(row("before")).toContainText("Running");

  Object.assign(wire, { isCut: true, answers: "" });
  for (const end of open) end.destroy();
  krakectl("delete app before --yes");
  krakectl("apply -f - --wait", application("default", "meanwhile"));
  await expect(row("before")).toBeVisible();
  await page.getByRole("link", { name: "Overview" }).click();
  await expect(page.getByRole("heading", { level: 1 })).toHaveText(`The node of ${home.name} does not answer`);
  await page.getByRole("link", { name: "Applications" }).first().click();
  wire.isCut = false;
  await expect(row("meanwhile")).toBeVisible();
  await expect(row("before")).toHaveCount(0);
  expect(wire.answers).not.toContain('"reset":true');
  proxy.close();
  for (const end of open) end.destroy();
});
