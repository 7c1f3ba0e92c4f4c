import { expect } from "@playwright/test";
import { button, expectAccessible, forgeStream, logInAsOperator, onMap, test } from "./browser.js";
import { application, krakectl, setup } from "./testnet.js";

const [home] = setup.sites;
const HOSTILE = `<img src=x onerror=alert(1)>`;

test("a browser at / gets the login, which is accessible", async ({ page }) => {
  await page.goto("/");
  await expect(button(page, /campus/)).toBeVisible();
  await expectAccessible(page);
});

test("each page shows data at its own URL, and is accessible", async ({ page }) => {
  await logInAsOperator(page);
  for (const [path, shown] of [
    ["", home.name],
    ["apps", "shop"],
    ["apps/default/shop", "carbon"],
    ["sites", "Kubernetes"],
    [`sites/${home.name}`, "g/kWh"],
    ["savings", "hindsight"],
    [`what-if?fail=${home.name}`, home.name],
  ]) {
    await page.goto(`/ui/${path}`);
    await expect(page.getByRole("heading", { level: 1 })).toBeVisible();
    await expect(page.getByRole("main")).toContainText(shown);
    await expect(page.locator("[aria-busy=true]")).toHaveCount(0);
    await expect(page.getByRole("main")).not.toContainText(/`|\berf\b|energy_cost|\b0\.000\d/);
    await expectAccessible(page);
  }
});

test("the page of an exposed application shows its traffic", async ({ page }) => {
  await logInAsOperator(page);
  await page.goto("/ui/apps/default/shop");
  const traffic = page.getByRole("region", { name: "Traffic" });
  await expect(traffic).toContainText(/requests?\s.*in the last 5 minutes/s);
  await expectAccessible(page);
});

test("hostile names, labels and messages stay text", async ({ page }) => {
  const app = application("default", "hostile", { require: ["site is nowhere"] });
  app.metadata.annotations = { "kubernetes.io/change-cause": HOSTILE };
  krakectl("apply -f -", app);
  await logInAsOperator(page);
  // Nodes refuse such names and labels, but the page must not depend on that.
  await forgeStream(page, (event) => {
    for (const site of event.sites) {
      site.operator = site.location.place = HOSTILE;
      site.labels = { [HOSTILE]: HOSTILE };
    }
    const finding = { problem: HOSTILE, help: `run \`${HOSTILE}\``, severity: "minor" };
    event.findings.push({ ...finding, impact: [HOSTILE], sites: [HOSTILE], applications: [] });
    event.applications.push({ ...event.applications[0], name: HOSTILE, message: HOSTILE });
  });
  for (const path of ["", "apps", `sites/${home.name}`, "apps/default/hostile"]) {
    await page.goto(`/ui/${path}`);
    await expect(page.getByRole("main")).toContainText(HOSTILE);
    await expect(page.locator("img[src=x]")).toHaveCount(0);
  }
  await page.unrouteAll({ behavior: "ignoreErrors" });
  await page.goto("/ui/");
  await expect(onMap(page, home.name)).toBeVisible();
  krakectl("delete app hostile --yes");
});
