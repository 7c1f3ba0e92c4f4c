// A bad night. These tests kill sites, so they run last.
import { type Page, expect } from "@playwright/test";
import {
  button,
  expectAccessible,
  logInAsOperator,
  onMap,
  photograph,
  session,
  test,
} from "./browser.js";
import { application, chaos, krakectl, notesOf, setup, withData } from "./testnet.js";

const [home, other, last] = setup.sites;
const headline = (page: Page) => page.getByRole("heading", { level: 1 });
const worst = (page: Page) => page.locator("[data-severity]").first();

test.use({ viewport: { width: 1440, height: 900 } });

/** Checks that the first screen of each page says what is wrong, and what to do. */
async function expectEverywhere(page: Page, name: string, app: string, said: RegExp, help: string) {
  const paths = [
    "apps",
    `apps/default/${app}`,
    "sites",
    `sites/${last.name}`,
    "savings",
    "what-if",
  ];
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
  // The application is Progressing until its Deployment gives up.
  Object.assign(app.spec.source.manifests[0].spec, { progressDeadlineSeconds: 1 });
  krakectl("apply -f -", app);
  const phase = () => JSON.parse(krakectl("get app press -o json")).status.phase;
  await expect.poll(phase).toMatch(/Degraded|Failed/);
  // Events and revisions have whole seconds, so the undo must come in a later one.
  const second = () => Math.floor(Date.now() / 1000);
  await expect.poll(second).toBeGreaterThan(second());
  krakectl("rollout undo press --to-revision 1");
  const revisions = page.getByRole("region", { name: "Revisions" }).getByRole("listitem");
  await expect(revisions).toHaveText([/Revision 4(?!.*failed)/s, /Revision 3.*failed/s, /Revision 2/]);
  krakectl("delete app press --wait");
  forgive(/status of 404.*press/);
});

test("a lost site is one finding, with the application that waits", async ({ page, forgive }) => {
  withData("books", { placement: { require: [`site is ${last.name}`] } });
  await logInAsOperator(page);
  await expect(onMap(page, last.name)).toHaveAttribute("data-state", "Alive");
  chaos("kill", last.name);
  await expect(onMap(page, last.name)).toHaveAttribute("data-state", "Lost");
  await expectEverywhere(
    page,
    "lost",
    "books",
    new RegExp(`${last.name} is lost`),
    "start its node",
  );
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

test("the plan of a drain is that of krakectl, also with a lost site", async ({
  page,
  forgive,
}) => {
  await logInAsOperator(page);
  const jobs = `${home.api}/apis/batch/v1/namespaces/night/jobs`;
  const authorization = `Bearer ${await session(page)}`;
  const headers = { authorization, "content-type": "application/json" };
  const dryRun = () => notesOf(`site drain ${other.name} --dry-run`);
  async function startJob(name: string, more: object = {}) {
    const containers = [{ name, image: "busybox", resources: { requests: { cpu: "100m" } } }];
    const metadata = { name, annotations: { "testnet.krake.dev/run-for": "40m", ...more } };
    const spec = { template: { spec: { restartPolicy: "Never", containers } } };
    const body = JSON.stringify({ apiVersion: "batch/v1", kind: "Job", metadata, spec });
    expect((await fetch(jobs, { method: "POST", headers, body })).status).toBe(201);
    const row = page.locator("[aria-label=Jobs] tr", { hasText: name });
    await expect(row).toContainText("Running");
  }
  // The third site is lost since the test before, so new work can only go to the second one.
  await expect(onMap(page, last.name)).toHaveAttribute("data-state", "Lost");
  await page.goto(`/ui/sites/${other.name}`);
  krakectl(`site cordon ${home.name}`);
  withData("vault");
  await startJob("train");
  krakectl(`site uncordon ${home.name}`);

  const dialog = page.getByRole("dialog");
  const plan = dialog.getByRole("region", { name: "Plan" });
  // The page sets commands as code, and the terminal repeats the names behind each heading.
  const bare = (text: string) => text.replace(/[`_\s]/g, "");
  const withoutNames = (line: string) => (line.startsWith(" ") ? line : line.replace(/ \(.*$/, ""));
  // Other applications of this testnet may move between the two questions.
  await expect(async () => {
    await page.reload();
    await button(page, "Drain…").click();
    await expect(plan).toBeVisible();
    const shown = await plan.locator("h3, li").allTextContents();
    const printed = dryRun().trim().split("\n").slice(1).map(withoutNames);
    expect(shown.map(bare)).toEqual(printed.map(bare));
    expect(shown.join("\n")).toMatch(new RegExp(`moves to ${home.name}.*start over: Job/train`));
  }).toPass({ timeout: 60_000 });
  await expect(plan).toContainText(`(vault-rows) stay at ${other.name} as the only copy`);
  await expect(plan).not.toContainText("nothing would be decided");
  await expect(plan).toContainText(`needs its vote, because of the loss of ${last.name}`);
  await expectAccessible(page);

  await startJob("later", { "krake.dev/require": `site = ${other.name}` });
  await dialog.getByRole("button", { name: "Drain", exact: true }).click();
  await expect(dialog.getByRole("alert")).toContainText("The plan has changed");
  await expect(plan).toContainText("job_later");
  expect(JSON.parse(krakectl(`get site ${other.name} -o json`)).spec.draining).toBeFalsy();

  for (const name of ["train", "later"])
    await fetch(`${jobs}/${name}`, { method: "DELETE", headers });
  krakectl("delete app vault --wait");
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
