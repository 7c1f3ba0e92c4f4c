import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { expect } from "@playwright/test";
import { button, logInAsOperator, logInWith, onMap, session, test } from "./browser.js";
import { application, createUser, krakectl, setup } from "./testnet.js";

const [home] = setup.sites;

test("a link logs in once, and logging out ends the session", async ({ page, forgive }) => {
  const link = krakectl("dashboard --no-browser").trim();
  await page.goto(link);
  await expect(onMap(page, home.name)).toBeVisible();
  expect(page.url()).not.toContain("ticket");
  const headers = { authorization: `Bearer ${await session(page)}` };
  await button(page, "Log out").click();
  await expect
    .poll(async () => (await fetch(`${home.api}/v1/whoami`, { headers })).status)
    .toBe(401);
  await page.goto(link);
  await expect(page.getByText("this link was used already")).toBeVisible();
  forgive(/status of 401/);
});

test("a viewer cannot act, sees no other namespace, and can be revoked", async ({
  page,
  forgive,
}) => {
  krakectl("apply -f - --wait", application("team-v", "visible"));
  await logInWith(page, createUser("vera", "view", "team-v"));
  const actions = page.getByRole("button", {
    name: /^(Apply|Move|Undo|Delete|Cordon|Drain)/,
    disabled: false,
  });
  for (const path of ["apps", "apps/team-v/visible", `sites/${home.name}`, "savings", ""]) {
    await page.goto(`/ui/${path}`);
    await expect(
      page.getByText(path.startsWith("apps") ? "visible" : "vera").first(),
    ).toBeVisible();
    await expect(page.getByRole("heading", { level: 1 })).toBeVisible();
    await expect(actions).toHaveCount(0);
    await expect(page.locator("body")).not.toContainText("shop");
  }
  const headers = { authorization: `Bearer ${await session(page)}` };
  for (const [method, path] of [
    ["DELETE", "team-v/applications/visible"],
    ["GET", "default/applications/shop"],
  ]) {
    const url = `${home.api}/apis/krake.dev/v1/namespaces/${path}`;
    expect((await fetch(url, { method, headers })).status).toBe(403);
  }
  krakectl("user revoke vera");
  await expect(page.getByLabel("Token")).toBeVisible();
  await expect(page.getByRole("alert")).toContainText("You were logged out");
  forgive(/status of 401/);
});

test("the operator of a site sees what its loss does, and what is left out", async ({ page }) => {
  krakectl(
    "apply -f - --wait",
    application("team-o", "guest", { require: [`site is ${home.name}`] }),
  );
  await logInWith(
    page,
    krakectl(`user create olga --role site-operator --site ${home.name}`).trim(),
  );
  const main = page.getByRole("main");
  const limits = `only the applications and Jobs at the site ${home.name}`;
  await page.goto("/ui/savings");
  await expect(main).toContainText(limits);
  await expect(main).toContainText("hindsight");
  await page.goto(`/ui/what-if?fail=${home.name}`);
  await expect(main).toContainText(limits);
  await main.getByRole("link", { name: "guest" }).click();
  await expect(main).toContainText("need the role view in the namespace team-o");
  krakectl("delete app guest -n team-o --wait");
});

test("a page of another origin cannot use the session", async ({ page, context }) => {
  await logInAsOperator(page);
  expect(await context.cookies()).toEqual([]);
  const server = createServer((_, answer) => answer.end("another origin"));
  await new Promise<void>((listens) => server.listen(0, "127.0.0.1", listens));
  const other = await context.newPage();
  await other.goto(`http://127.0.0.1:${(server.address() as AddressInfo).port}/`);
  for (const [path, status] of [
    ["tokens", 401],
    ["session", 403],
  ] as const) {
    const url = `${home.api}/v1/${path}`;
    const answered = other.waitForResponse(url);
    await other.evaluate((action) => {
      const form = Object.assign(document.createElement("form"), { method: "post", action });
      document.body.appendChild(form).submit();
    }, url);
    expect((await answered).status()).toBe(status);
    await other.waitForURL(url);
    await other.goBack();
  }
  server.close();
});

test("a user logs in at an OpenID provider, and the node renews the login", async ({ page }) => {
  krakectl("user grant campus:team-b --group --role edit -n team-b");
  await page.goto("/ui/");
  await button(page, /campus/).click();
  await page.locator("[name=login]").fill("ben");
  await page.locator("[name=password]").fill("any");
  await button(page, "Sign-in").click();
  const begun = page.waitForResponse(`${home.api}/v1/session`);
  await button(page, "Continue").click();
  expect((await begun).status()).toBe(200);
  await expect(page.getByText("campus:ben").first()).toBeVisible();
  expect(page.url()).not.toContain("code=");
  const headers = { authorization: `Bearer ${await session(page)}` };
  const whoami = async () => (await fetch(`${home.api}/v1/whoami`, { headers })).json();
  expect((await whoami()).roles).toContainEqual({ namespace: "team-b", role: "edit" });
  // The ID tokens of ben last 20 seconds. The provider names each renewal in its output.
  await expect.poll(() => readFileSync(setup.providerLog, "utf8")).toContain("renewed");
  expect((await whoami()).name).toBe("campus:ben");
});
