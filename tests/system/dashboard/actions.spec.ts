import { type Page, expect } from "@playwright/test";
import { button, expectAccessible, forgeStream, logInAsOperator, test } from "./browser.js";
import { application, krakectl, setup } from "./testnet.js";

const [, other] = setup.sites;
const stored = (line: string) => JSON.parse(krakectl(`get ${line} -o json`));

/** Checks that the open dialog has a plan and this command, and then makes the change. */
async function confirm(page: Page, verb: string, command: string) {
  const dialog = page.getByRole("dialog");
  await expect(dialog.getByRole("region", { name: "Plan" })).toBeVisible();
  await expect(dialog).toContainText(command);
  await dialog.getByRole("button", { name: verb, exact: true }).click();
  await expect(dialog).toHaveCount(0);
}

test("an application is applied, moved, undone and deleted", async ({ page, forgive }) => {
  const app = application("default", "diary");
  const container = (of: typeof app) =>
    of.spec.source.manifests[0].spec.template.spec.containers[0];
  await logInAsOperator(page);
  await page.goto("/ui/apps");
  await button(page, "Apply…").click();
  await page.getByRole("textbox", { name: "Manifest" }).fill(`---\n${JSON.stringify(app)}`);
  await button(page, "Show the plan").click();
  await expect(page.getByRole("region", { name: "Plan" })).toBeVisible();
  expect(krakectl("get apps")).not.toContain("diary");
  await expectAccessible(page);
  await confirm(page, "Apply", "krakectl apply");
  await expect(page.getByRole("row").filter({ hasText: "diary" })).toContainText("Running");

  await page.getByRole("link", { name: "diary" }).click();
  await button(page, "Move…").click();
  await page.getByRole("dialog").getByRole("combobox").selectOption(other.name);
  await confirm(page, "Move", `krakectl move default/diary --to ${other.name}`);
  expect(stored("app diary").spec.placement.pin.site).toBe(other.name);

  container(app).image = "httpd";
  krakectl("apply -f -", app);
  await button(page, /^Undo/).click();
  await confirm(page, "Undo", "krakectl rollout undo default/diary --to-revision 1");
  expect(container(stored("app diary")).image).toBe("nginx");

  await button(page, "Delete…").click();
  await confirm(page, "Delete", "krakectl delete app diary");
  await expect(page.getByRole("row").filter({ hasText: "shop" })).toBeVisible();
  await expect(page.getByRole("row").filter({ hasText: "diary" })).toHaveCount(0);
  // The page may still be reading the application when it is deleted.
  forgive(/status of 404.*diary/);
});

test("plain manifests are applied after a diff, and can be read", async ({ page }) => {
  const [deployment] = application("default", "till").spec.source.manifests;
  await logInAsOperator(page);
  // The diff must not depend on the stream, which can be late.
  await forgeStream(page, (event) => (event.applications = []));
  for (const [image, diff] of [
    ["nginx", /Deployment\/till\s*\+ the object/],
    ["httpd", /image\s*− "nginx"\s*\+ "httpd"/],
  ] as const) {
    deployment.spec.template.spec.containers[0].image = image;
    await page.goto("/ui/apps");
    await button(page, "Apply…").click();
    await page.getByRole("textbox", { name: "Manifest" }).fill(JSON.stringify(deployment));
    await page.getByLabel("Name, for plain objects").fill("till");
    await button(page, "Show the plan").click();
    await expect(page.getByRole("list", { name: "Changes" })).toContainText(diff);
    await confirm(page, "Apply", "--name till");
    krakectl("wait app till --for condition=Ready");
  }
  await page.unrouteAll({ behavior: "ignoreErrors" });
  const why = krakectl("why till").replace(/\n {12}/g, " ").split("\n");
  expect(why[1]).toContain("scores best of 3 sites");
  expect(why[2]).toMatch(/it moves +to \w+ if .* g\/kWh/);
  await page.goto("/ui/apps/default/till");
  await expect(page.getByRole("region", { name: "Manifests" })).toContainText("image: httpd");
  await expect(page.getByRole("heading", { name: "Deployment/till" })).toBeInViewport();
  await page.goto("about:blank");
  krakectl("delete app till --wait");
});

test("a site is cordoned, drained and used again", async ({ page }) => {
  await logInAsOperator(page);
  await page.goto(`/ui/sites/${other.name}`);
  for (const [verb, cordoned, draining] of [
    ["Cordon", true, false],
    ["Drain", true, true],
    ["Uncordon", false, false],
  ] as const) {
    await button(page, new RegExp(`^${verb}`)).click();
    await confirm(page, verb, `krakectl site ${verb.toLowerCase()} ${other.name}`);
    const { spec } = stored(`site ${other.name}`);
    expect([!!spec.cordoned, !!spec.draining]).toEqual([cordoned, draining]);
  }
});
