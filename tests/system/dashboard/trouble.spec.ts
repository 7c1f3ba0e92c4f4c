// A bad night. These tests kill sites, so they run last.
import { type Page, expect } from "@playwright/test";
import { expectAccessible, logInAsOperator, onMap, photograph, test } from "./browser.js";
import { application, chaos, krakectl, setup, withData } from "./testnet.js";

const [home, other, last] = setup.sites;
const headline = (page: Page) => page.getByRole("heading", { level: 1 });
const worst = (page: Page) => page.locator("[data-severity]").first();

test.use({ viewport: { width: 1440, height: 900 } });

/** Checks that the first screen of each page says what is wrong, and what to do. */
async function expectEverywhere(page: Page, name: string, app: string, said: RegExp, help: string) {
  const paths = ["apps", `apps/default/${app}`, "sites", `sites/${last.name}`, "savings", "what-if"];
  for (const path of [...paths, ""]) {
    await page.goto(`/ui/${path}`);
    await expect(path ? worst(page) : headline(page)).toContainText(said);
    await expect(worst(page)).toContainText(help);
    await expect(worst(page)).toBeInViewport({ ratio: 1 });
    await expect(page.getByRole("link", { name: /^Health: (Critical|Major)/ })).toBeVisible();
    await photograph(page, `${name}-${path.replaceAll("/", "-") || "overview"}`);
  }
  await expectAccessible(page);
}

test("a broken version is the headline, and links to its application", async ({
  page,
  forgive,
}) => {
  const app = application("default", "press");
  krakectl("apply -f - --wait", app);
  const annotations = { "testnet.krake.dev/fail": "CrashLoopBackOff" };
  Object.assign(app.spec.source.manifests[0].spec.template.metadata, { annotations });
  krakectl("apply -f -", app);
  await logInAsOperator(page);
  const said = /default\/press is not ready/;
  await expect(headline(page)).toContainText(said);
  await expectEverywhere(page, "broken", "press", said, "rollout undo default/press");
  await worst(page).getByRole("link", { name: "default/press" }).click();
  await expect(page.getByRole("region", { name: /pods/ })).toContainText("CrashLoopBackOff");
  krakectl("delete app press --wait");
  forgive(/status of 404.*press/);
});

test("a lost site is one finding, with the application that waits", async ({ page, forgive }) => {
  withData("books", { placement: { require: [`site is ${last.name}`] } });
  await logInAsOperator(page);
  await expect(onMap(page, last.name)).toHaveAttribute("data-state", "Alive");
  chaos("kill", last.name);
  await expect(onMap(page, last.name)).toHaveAttribute("data-state", "Lost");
  await expectEverywhere(page, "lost", "books", new RegExp(`${last.name} is lost`), "start its node");
  await expect(page.locator("[data-severity]")).toHaveCount(1);
  await expect(worst(page).getByRole("link", { name: "default/books" })).toBeVisible();
  await expect(worst(page)).not.toContainText("delete");
  await expect(page.getByRole("contentinfo")).toBeInViewport({ ratio: 1 });
  await worst(page).getByRole("link", { name: "default/books" }).click();
  await expect(page.getByRole("region", { name: /Why here/ })).toContainText(`${last.name} does not answer`);
  await worst(page).getByRole("link", { name: last.name }).click();
  await expect(page.getByRole("main")).toContainText(/\d\s*g\/kWh/);
  // Reads may fail while the groups of the killed site elect their leaders.
  forgive(/status of 503/);
});

test("without a majority, each page says that nothing can be changed", async ({
  page,
  forgive,
}) => {
  await logInAsOperator(page);
  chaos("kill", other.name);
  const said = new RegExp(`${home.name} has lost contact.*cannot be changed now`);
  await expect(headline(page)).toContainText(said);
  await expectEverywhere(page, "minority", "books", said, "fix the network");
  await expect(page.getByRole("main")).not.toContainText("delete site");
  forgive(/status of 503/);
});
