// The pages with the Jobs of a namespace.
import { type Page, expect } from "@playwright/test";
import {
  button,
  expectAccessible,
  forgeStream,
  logInAsOperator,
  logInWith,
  onMap,
  photograph,
  session,
  test,
} from "./browser.js";
import { createUser, setup } from "./testnet.js";

const [home] = setup.sites;
const RUN_FOR = "testnet.krake.dev/run-for";
const HOUR = 3_600_000;

function pod(cpu: string) {
  const containers = [{ name: "c", image: "busybox", resources: { requests: { cpu } } }];
  return { restartPolicy: "Never", containers };
}

const job = (name: string, annotations: object, cpu = "100m", spec = {}) => ({
  apiVersion: "batch/v1",
  kind: "Job",
  metadata: { name, annotations },
  spec: { template: { spec: pod(cpu) }, ...spec },
});

/** Creates Jobs and Pods as the page's user. Returns the function that deletes them. */
async function create(page: Page, namespace: string, objects: any[]) {
  const authorization = `Bearer ${await session(page)}`;
  const headers = { authorization, "content-type": "application/json" };
  const url = ({ kind }: any) =>
    kind === "Pod"
      ? `${home.api}/api/v1/namespaces/${namespace}/pods`
      : `${home.api}/apis/batch/v1/namespaces/${namespace}/jobs`;
  for (const one of objects) {
    const answer = await fetch(url(one), { method: "POST", headers, body: JSON.stringify(one) });
    expect(answer.status, await answer.text()).toBe(201);
  }
  return async () => {
    for (const one of objects)
      await fetch(`${url(one)}/${one.metadata.name}`, { method: "DELETE", headers });
  };
}

const rowOf = (page: Page, name: string) =>
  page.getByRole("row").filter({ has: page.getByRole("link", { name, exact: true }) });

test("a viewer finds the state, the reason and the log of each Job", async ({ page, forgive }) => {
  await logInAsOperator(page);
  const remove = await create(page, "lab", [
    job("short", {}),
    job("long", { [RUN_FOR]: "1h" }),
    job("huge", {}, "4000"),
    job("idle", {}, "100m", { suspend: true }),
    { apiVersion: "v1", kind: "Pod", metadata: { name: "once" }, spec: pod("100m") },
  ]);
  await page.evaluate(() => localStorage.clear());
  await logInWith(page, createUser("lena", "view", "lab"));
  const counts = page.getByRole("region", { name: "Jobs by site" });
  await counts.getByRole("link", { name: "lab" }).first().click();
  await expect(rowOf(page, "short")).toContainText("Succeeded");
  await expect(rowOf(page, "long")).toContainText("Running");
  await expect(rowOf(page, "huge")).toContainText(/Waiting.*Waits for a site that can run it/s);
  await expect(rowOf(page, "idle")).toContainText(/Suspended.*until a user resumes it/s);
  await expect(rowOf(page, "Pod/once")).toContainText(/Running|Succeeded/);
  await expectAccessible(page);
  await photograph(page, "work");
  await page.getByLabel("State").selectOption("Suspended");
  await expect(page.locator("tbody tr")).toHaveCount(1);
  await page.getByLabel("State").selectOption("");

  for (const [name, pod, command] of [
    ["short", "short-", "job short"],
    ["Pod/once", "once", "pod once"],
    ["long", "long-", "job long"],
  ]) {
    await page.getByRole("link", { name, exact: true }).click();
    await expect(page.getByRole("log")).toContainText(`container c of pod ${pod}`);
    await expect(page.getByRole("main")).toContainText(`krakectl why ${command} -n lab`);
    await expectAccessible(page);
    await photograph(page, "job");
    await page.getByRole("link", { name: "All Jobs of lab" }).click();
  }

  await page.goto("/ui/jobs/default");
  await expect(page.getByRole("main")).toContainText(/cannot list|may not list/);
  forgive(/status of 403/);
  await remove();
  await page.goto("/ui/jobs/lab");
  await expect(page.getByRole("main")).toContainText("This namespace has no Jobs");
  // The list may still ask for the reason of a Job that has just gone.
  forgive(/status of 404/);
});

test("the map shows a site that is full of Jobs", async ({ page }) => {
  await logInAsOperator(page);
  const annotations = { [RUN_FOR]: "1h", "krake.dev/require": `site = ${home.name}` };
  const jobs = Array.from({ length: 16 }, (_, index) => job(`fill-${index}`, annotations, "4"));
  const remove = await create(page, "full", jobs);
  const mark = onMap(page, home.name);
  await expect(mark).toContainText(/([7-9]\d|100) % full, 1\d Jobs/);
  await expect(mark.locator(".full")).toHaveAttribute("stroke-dasharray", /^(0\.[7-9]\d*|1) 1$/);
  await expect(page.getByRole("main")).not.toContainText(/\b0 applications/);
  await photograph(page, "full");
  await remove();
});

test("a list of 2,000 Jobs asks only for the reasons that it shows", async ({ page }) => {
  await logInAsOperator(page);
  const createdAt = new Date().toISOString();
  const row = (name: string) => ({ name, state: "Waiting", site: null, split: false, createdAt });
  const json = Array.from({ length: 2000 }, (_, index) => row(`sweep-${1999 - index}`));
  const asked = new Set<string>();
  await page.route("/v1/jobs/many", (route) => route.fulfill({ json }));
  await page.route("/v1/jobs/many/*", (route) => {
    const name = route.request().url().split("/").at(-1)!;
    asked.add(name);
    return route.fulfill({ json: { row: row(name), why: { waits: `for the turn of ${name}` } } });
  });
  await page.goto("/ui/jobs/many");
  await expect(rowOf(page, "sweep-19")).toContainText("the turn of sweep-19");
  expect(asked.size).toBe(20);
  await button(page, "Next").click();
  await expect(rowOf(page, "sweep-39")).toContainText("the turn of sweep-39");
  await page.getByLabel("Search").fill("-1999");
  await expect(rowOf(page, "sweep-1999")).toContainText("the turn of sweep-1999");
  expect(asked.size).toBe(41);
});

/** Shows a made-up Job of the namespace `made-up`. */
async function show(page: Page, row: object, details: any) {
  const createdAt = new Date().toISOString();
  const why = { state: "runs", placed: "by itself", ...details.why };
  const json = { pods: "labelSelector=job-name%3Done", weights: {}, ...details, why };
  json.row = { name: "one", state: "Running", site: null, split: false, createdAt, ...row };
  await page.route("/v1/jobs/made-up/one", (route) => route.fulfill({ json }));
  await page.goto("/ui/jobs/made-up/one");
}

test("an array shows its progress by site, and its end", async ({ page }) => {
  await logInAsOperator(page);
  const sites = setup.sites.map(({ name }, at) => ({ site: name, running: 80, done: 1020 * (at + 1) }));
  const ends = new Date(Date.now() + 2.5 * HOUR).toISOString();
  const array = { total: 10_000, done: 6120, failed: 3, running: 240, sites, ends };
  const pods = page.waitForRequest(/job-completion-index%3D17$/);
  await show(page, { split: true }, { why: { array, failedIndexes: "17,40-41" }, indexed: true });
  const card = page.getByRole("region", { name: "Indexes" });
  await expect(card).toContainText(
    /6,120 of 10,000 done, 240 running at 3 sites, 3 failed; ends about \d\d:\d\d, in 2 h/,
  );
  await expect(rowOf(page, home.name)).toContainText(/1,020\s*80/);
  await pods;
  await expectAccessible(page);
  await photograph(page, "array");
});

test("a paused Job shows its hours on the forecast, and what it saves", async ({ page }) => {
  await logInAsOperator(page);
  const start = Date.now() - HOUR / 2;
  const at = (hours: number) => new Date(start + hours * HOUR).toISOString();
  const carbon = (hour: number) => 300 + 200 * Math.cos((hour / 12) * Math.PI);
  const range = (from: number, length: number) => Array.from({ length }, (_, at) => from + at);
  await forgeStream(page, (event) => {
    const values = range(1, 47).map(carbon);
    const forecast = { start: at(0), hourMillis: HOUR, values, published: 24 };
    event.federation.playedDay = [];
    for (const site of event.sites) site.metrics = { carbon: { value: carbon(0), forecast } };
  });
  const history = { times: range(-20, 20).map(at), metrics: { carbon: range(-20, 20).map(carbon) } };
  await page.route("/v1/report/sites/*", (route) => route.fulfill({ json: history }));
  const plan = {
    ...{ name: "one", site: home.name, state: "Waiting", pauses: 1 },
    ...{ submitted: at(-16), start: at(7), deadline: at(32) },
    hours: [[at(-16), at(-7)], [at(7), at(17)], [at(29), at(31)]],
    saves: ["41% carbon (177 instead of 300 g/kWh)"],
  };
  await show(page, { state: "Waiting", site: home.name }, { why: { state: "waits" }, plan });
  const card = page.getByRole("region", { name: "Hours" });
  await expect(card).toContainText(/for 9 h\s*past.*for 10 h\s*planned.*1 pause.*41% carbon/s);
  await expect(card.locator("rect.span")).toHaveCount(3);
  await expect(card.getByRole("slider")).toHaveAttribute("aria-valuemax", "47");
  await expectAccessible(page);
  await card.scrollIntoViewIfNeeded();
  await photograph(page, "paused");
  await page.unrouteAll({ behavior: "ignoreErrors" });
});

test("a split array is one Job, and has a log for each index", async ({ page }) => {
  await logInAsOperator(page);
  const template = { metadata: { annotations: { [RUN_FOR]: "1h" } }, spec: pod("8") };
  const spec = { completionMode: "Indexed", completions: 100, parallelism: 14, template };
  const remove = await create(page, "arrays", [{ ...job("array", {}), spec }]);
  await page.goto("/ui/jobs");
  const counts = page.getByRole("row").filter({ hasText: /^\s*arrays/ });
  await expect(counts).toHaveText([/split over sites\s*0\s*1\s*0\s*0/]);
  await counts.getByRole("link").click();
  await expect(page.locator("tbody tr")).toHaveText([/0 of 100 done, \d+ running at [23] sites/]);
  await photograph(page, "split");
  await page.getByRole("link", { name: "array", exact: true }).click();
  await expect(page.getByRole("log")).toContainText(/pod array-\S+-0-/);
  await page.getByLabel("Index", { exact: true }).fill("1");
  await page.keyboard.press("Enter");
  await expect(page.getByRole("log")).toContainText(/pod array-\S+-1-/);
  await photograph(page, "index");
  await remove();
});

test("a failed Job is a finding that leads to its cause, also on a phone", async ({ page, forgive }) => {
  await logInAsOperator(page);
  const name = "a".repeat(60);
  const template = { metadata: { annotations: { "testnet.krake.dev/fail": "OOMKilled" } }, spec: pod("100m") };
  const remove = await create(page, "broken", [
    job(name, {}, "100m", { backoffLimit: 0, template }),
    job("tied", { [RUN_FOR]: "1h", "krake.dev/with-namespace": "true" }),
  ]);
  await page.locator("[data-severity]").getByRole("link", { name: `broken/${name}` }).click();
  const [failed, pods] = ["It has failed", "Pods and logs"].map((name) => page.getByRole("region", { name }));
  await expect(failed).toContainText("container c ended with exit code 1 (OOMKilled)");
  await expect(pods).toContainText(/exit code 1.*OOMKilled/s);

  await page.setViewportSize({ width: 390, height: 900 });
  await page.goto("/ui/jobs/broken");
  const reason = rowOf(page, name).getByText("OOMKilled");
  await reason.scrollIntoViewIfNeeded();
  const box = (await reason.boundingBox())!;
  expect(box.width).toBeGreaterThan(280);
  expect(box.x + box.width).toBeLessThan(390);
  await page.goto("/ui/jobs");
  const heading = (await page.locator("th", { hasText: "Failed" }).boundingBox())!;
  expect(heading.x + heading.width).toBeLessThan(390);

  await page.goto("/ui/jobs/broken/tied");
  const running = page.getByRole("main").getByText("Running", { exact: true });
  await expect(running.first()).toBeVisible();
  forgive(/status of 404/);
  await remove();
  await expect(page.getByRole("main")).toContainText("There is no Job/tied");
  await expect(running).toHaveCount(0);
  await expect(page.locator("[data-severity]", { hasText: name })).toHaveCount(0);
});

test("a Job that waits for a better hour names its planned site", async ({ page }) => {
  await logInAsOperator(page);
  const now = new Date().toISOString();
  const plan = { name: "one", site: home.name, state: "Waiting", submitted: now, start: now, deadline: now };
  const why = { state: "waits", waits: "for a better hour, until 2031-01-03T21:06:50Z" };
  await show(page, { state: "Waiting" }, { why, plan });
  await expect(page.getByRole("main")).toContainText(`planned at ${home.name}`);
  await expect(page.getByRole("main")).toContainText(/until [34] Jan, \d\d:\d\d:50/);
});
