import { type Page, expect } from "@playwright/test";
import { button, expectAccessible, logInAsOperator, photograph, test } from "./browser.js";
import { krakectl, withData } from "./testnet.js";

async function open(page: Page, name: string, action: string) {
  await page.goto(`/ui/apps/default/${name}`);
  await button(page, action).click();
  const dialog = page.getByRole("dialog");
  await expect(dialog.getByRole("region", { name: "Plan" })).toBeVisible();
  return dialog;
}

test("Delete names the data, offers to keep it, and wants the name", async ({ page, forgive }) => {
  await logInAsOperator(page);
  for (const [name, keeps] of [
    ["ledger", true],
    ["scratch", false],
  ] as const) {
    withData(name);
    const dialog = await open(page, name, "Delete…");
    await expect(dialog).toContainText(`The volume ${name}-rows is destroyed`);
    const confirm = dialog.getByRole("button", { name: "Delete", exact: true });
    await expect(confirm).toBeDisabled();
    await dialog.getByRole("textbox").fill("another");
    await expect(confirm).toBeDisabled();
    await dialog.getByRole("textbox").fill(name);
    if (keeps) {
      await expectAccessible(page);
      await photograph(page, "deletion");
      await dialog.getByRole("checkbox", { name: "Keep" }).check();
      await expect(dialog).toContainText(`The volume ${name}-rows is kept`);
      await expect(dialog).toContainText("--keep-volumes");
    }
    await confirm.click();
    await expect(dialog).toHaveCount(0);
    krakectl(`wait app ${name} --for deleted`);
  }
  await expect.poll(() => krakectl("get volumes")).toContain("ledger-rows");
  expect(krakectl("get volumes")).not.toContain("scratch-rows");
  // The page may still be reading an application when it is deleted.
  forgive(/status of 404.*(ledger|scratch)/);
});

test("a start without data is not green until it is confirmed", async ({ page }) => {
  withData("cache", { migration: { enabled: true } });
  const site = krakectl("get app cache -o jsonpath={.status.copies[0].site}").trim();
  krakectl(`site drain ${site} --wait=false`);
  try {
    krakectl("wait app cache --for condition=StartedWithoutData");
  } finally {
    krakectl(`site uncordon ${site}`);
  }
  await logInAsOperator(page);
  await expect(page.getByText("default/cache has started without its data")).toBeVisible();
  await expect(page.getByRole("heading", { level: 1 })).not.toContainText("All is well");
  await page.goto("/ui/apps");
  const row = page.getByRole("row").filter({ hasText: "cache" });
  await expect(row).toContainText("StartedWithoutData");

  const dialog = await open(page, "cache", "Confirm the loss…");
  await expect(dialog).toContainText(`Its data was at ${site}`);
  await expectAccessible(page);
  await dialog.getByRole("button", { name: "Confirm", exact: true }).click();
  await expect(button(page, "Confirm the loss…")).toHaveCount(0);
  await page.goto("/ui/apps");
  await expect(row).toContainText("Running");
  krakectl("delete app cache --wait");
  // Later tests share this testnet, and start without kept volumes.
  for (const volume of krakectl("get volumes -o name").split("\n").filter(Boolean))
    krakectl(`delete ${volume} --yes`);
});
