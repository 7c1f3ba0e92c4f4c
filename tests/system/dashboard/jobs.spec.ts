import { expect } from "@playwright/test";
import { expectAccessible, logInAsOperator, logInWith, photograph, session, test } from "./browser.js";
import { createUser, setup } from "./testnet.js";

const [home] = setup.sites;

function job(name: string, time: string, cpu: string) {
  const containers = [{ name: "c", image: "busybox", resources: { requests: { cpu } } }];
  return {
    apiVersion: "batch/v1",
    kind: "Job",
    metadata: { name, annotations: { "testnet.krake.dev/run-for": time } },
    spec: { template: { spec: { restartPolicy: "Never", containers } } },
  };
}

test("plain Jobs are counted by site for those who may list them", async ({ page, browser }) => {
  await logInAsOperator(page);
  const url = `${home.api}/apis/batch/v1/namespaces/batch/jobs`;
  const authorization = `Bearer ${await session(page)}`;
  const headers = { authorization, "content-type": "application/json" };
  const jobs = [job("short", "1s", "1"), job("long", "1h", "1"), job("longer", "2h", "1")];
  for (const one of jobs) {
    const answer = await fetch(url, { method: "POST", headers, body: JSON.stringify(one) });
    expect(answer.status).toBe(201);
  }
  const card = page.getByRole("region", { name: "Jobs by site" });
  const rows = card.getByRole("row").filter({ hasText: /^\s*batch/ });
  const sums = async () => {
    const cells = (await rows.locator("td.number").allTextContents()).map(Number);
    return [0, 1, 2, 3].map((column) =>
      cells.reduce((sum, cell, index) => sum + (index % 4 === column ? cell : 0), 0),
    );
  };
  await expect.poll(sums, { timeout: 60_000 }).toEqual([0, 2, 1, 0]);
  await expect(card).not.toContainText("no site yet");
  await expectAccessible(page);
  await photograph(page, "jobs");
  await page.goto("/ui/apps");
  await expect(page.getByRole("main")).toContainText("shop");
  await expect(page.getByRole("main")).not.toContainText("job_");

  const other = await browser.newPage({ baseURL: home.api });
  await logInWith(other, createUser("jana", "view", "team-j"));
  await expect(other.getByRole("heading", { level: 1 })).toContainText("All is well");
  await expect(other.getByRole("region", { name: "Jobs by site" })).toHaveCount(0);
  await other.close();

  for (const { metadata } of jobs) {
    expect((await fetch(`${url}/${metadata.name}`, { method: "DELETE", headers })).ok).toBe(true);
  }
  await page.goto("/ui/");
  await expect(page.getByRole("heading", { level: 1 })).toBeVisible();
  await expect(rows).toHaveCount(0);
});
