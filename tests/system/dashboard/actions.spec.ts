import { type Page, expect } from "@playwright/test";
import {
  button,
  expectAccessible,
  forgeStream,
  logInAsOperator,
  session,
  test,
} from "./browser.js";
import { application, krakectl, setup } from "./testnet.js";

const [home, other] = setup.sites;
/** A write is sent again if a new status of its application was faster. */
const RACE = /status of 409/;
const stored = (line: string) => JSON.parse(krakectl(`get ${line} -o json`));

/** Checks that the open dialog has a plan and this command, and then makes the change. */
async function confirm(page: Page, verb: string, command: string) {
  const dialog = page.getByRole("dialog");
  await expect(dialog.getByRole("region", { name: "Plan" })).toBeVisible();
  await expect(dialog).toContainText(command);
  // The metrics of this testnet change every two seconds, and a plan with them.
  const hasChanged = dialog.getByText("The plan has changed");
  do {
    await dialog.getByRole("button", { name: verb, exact: true }).click();
    await expect(hasChanged.or(page.locator("body:not(:has(dialog))"))).toBeVisible();
  } while (await hasChanged.isVisible());
}

/** Opens the dialog Apply, and asks for the plan of these objects. */
async function showPlan(page: Page, ...objects: object[]) {
  await page.goto("/ui/apps");
  await button(page, "Apply…").click();
  const text = objects.map((object) => JSON.stringify(object)).join("\n---\n");
  await page.getByRole("textbox", { name: "Manifest" }).fill(text);
  await button(page, "Show the plan").click();
  return page.getByRole("dialog");
}

test("an application is applied, moved, undone and deleted", async ({ page, forgive }) => {
  const app = application("default", "diary");
  const container = (of: typeof app) =>
    of.spec.source.manifests[0].spec.template.spec.containers[0];
  await logInAsOperator(page);
  await showPlan(page, app);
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
  forgive(RACE);
});

test("plain manifests are applied after a diff, and can be read", async ({ page, forgive }) => {
  forgive(RACE);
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
  const why = krakectl("why till")
    .replace(/\n {12}/g, " ")
    .split("\n");
  expect(why[1]).toContain("scores best of 3 sites");
  expect(why[2]).toMatch(/it moves +to \w+ if .* g\/kWh/);
  await page.goto("/ui/apps/default/till");
  await expect(page.getByRole("region", { name: "Manifests" })).toContainText("image: httpd");
  await expect(page.getByRole("heading", { name: "Deployment/till" })).toBeInViewport();
  await page.goto("about:blank");
  krakectl("delete app till --wait");
});

test("an application that came after the plan is not replaced unseen", async ({ page }) => {
  const [mine, theirs] = [application("default", "api"), application("default", "api")];
  theirs.spec.source.manifests[0].spec.template.spec.containers[0].image = "httpd";
  await logInAsOperator(page);
  const dialog = await showPlan(page, mine);
  await expect(dialog).toContainText("default/api: it starts at");
  await page.keyboard.press("Escape");
  await page.keyboard.press("Escape");
  krakectl("apply -f - --wait", theirs);
  await dialog.getByRole("button", { name: "Apply", exact: true }).click();
  await expect(dialog.getByRole("alert")).toContainText("The plan has changed");
  await expect(dialog.getByRole("list", { name: "Changes" })).toContainText(/− "httpd"/);
  expect(JSON.stringify(stored("app api").spec)).toContain("httpd");
  await page.goto("about:blank");
  krakectl("delete app api --wait");
});

test("a plan refuses what the apply would, and explains it", async ({ page, forgive }) => {
  await logInAsOperator(page);
  const authorization = `Bearer ${await session(page)}`;
  const headers = { authorization, "content-type": "application/json" };
  const post = async (path: string, object: object) => {
    const body = JSON.stringify(object);
    expect((await fetch(home.api + path, { method: "POST", headers, body })).status).toBe(201);
  };
  const [first, second] = [application("small", "first"), application("small", "second")];
  const spec = { hard: { "count/applications.krake.dev": "1" } };
  const quota = { apiVersion: "v1", kind: "ResourceQuota", metadata: { name: "few" }, spec };
  await post("/api/v1/namespaces/small/resourcequotas", quota);
  const dialog = await showPlan(page, first, second);
  await expect(dialog.getByRole("alert")).toContainText(/small\/second.*exceeded quota/);
  const both = { apiVersion: "v1", kind: "List", items: [first, second] };
  expect(() => krakectl("apply -f - --dry-run=server", both)).toThrow(/exceeded\s+quota/);

  Object.assign(second.spec.source.manifests[0].spec, { replicaz: 2 });
  await showPlan(page, second);
  await expect(dialog).toContainText("spec.replicaz");
  await expect(dialog.locator(".note.good")).toHaveCount(0);

  await post("/apis/krake.dev/v1/namespaces/small/applications?fieldManager=git", first);
  first.spec.source.manifests[0].spec.template.spec.containers[0].image = "httpd";
  await showPlan(page, first);
  await expect(dialog.getByRole("alert")).toContainText("Take over fields");
  await page.goto("about:blank");
  krakectl("delete app first -n small --wait");
  forgive(/status of 40[39]/);
});

test("a partly failed apply says what was applied", async ({ page, forgive }) => {
  await logInAsOperator(page);
  const isWrite = (url: URL) => url.pathname.endsWith("/late") && !url.searchParams.has("dryRun");
  await page.route(isWrite, (route) => route.fulfill({ status: 503, json: { message: "busy" } }));
  const placement = { require: [`site is ${home.name}`] };
  const apps = ["early", "late"].map((name) => application("default", name, placement));
  const dialog = await showPlan(page, ...apps);
  await dialog.getByRole("button", { name: "Apply", exact: true }).click();
  await expect(dialog.getByRole("alert")).toContainText(
    /busy\s+Applied: default\/early\s+Not applied: default\/late/,
  );
  await page.goto("about:blank");
  krakectl("delete app early --wait");
  forgive(/status of 503/);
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
