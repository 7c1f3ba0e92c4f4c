// A page that fails its test for each error, breach of the security policy, or request elsewhere.
import { AxeBuilder } from "@axe-core/playwright";
import { type Page, test as base, expect } from "@playwright/test";
import { krakectl, setup } from "./testnet.js";

/** Names faults that a test causes on purpose. The browser may report them until the test ends. */
type Forgive = (expected: RegExp) => void;

export const test = base.extend<{ forgive: Forgive }>({
  forgive: [
    async ({ page }, use) => {
      const faults: string[] = [];
      const forgiven: RegExp[] = [];
      const isOurs = (url: string) => setup.sites.some((site) => url.startsWith(`${site.api}/`));
      // Chromium also reports breaches of the content security policy on the console.
      page.on("console", (message) => {
        const { url } = message.location();
        if (message.type() === "error" && isOurs(page.url()))
          faults.push(`${message.text()} ${url}`);
      });
      page.on("pageerror", (error) => faults.push(String(error)));
      page.on("dialog", (dialog) => {
        faults.push(`a script has opened a dialog: ${dialog.message()}`);
        void dialog.dismiss();
      });
      page.on("request", (request) => {
        const isOwn = isOurs(request.url()) || /^(data|blob):/.test(request.url());
        if (!isOwn && !request.isNavigationRequest() && isOurs(page.url()))
          faults.push(request.url());
      });
      await use((expected) => forgiven.push(expected));
      expect(faults.filter((fault) => !forgiven.some((one) => one.test(fault)))).toEqual([]);
    },
    { auto: true },
  ],
});

export const onMap = (page: Page, site: string) => page.locator(`[data-site="${site}"]`).first();
export const button = (page: Page, name: RegExp | string) => page.getByRole("button", { name });
export const session = (page: Page) => page.evaluate(() => localStorage.getItem("krake.session"));

export async function logInAsOperator(page: Page) {
  await page.goto(krakectl("dashboard --no-browser").trim());
  await expect(onMap(page, setup.sites[0].name)).toBeVisible();
}

export async function logInWith(page: Page, token: string) {
  await page.goto("/");
  await page.getByLabel("Token").fill(token);
  await page.getByRole("button", { name: "Log in", exact: true }).click();
  await expect(onMap(page, setup.sites[0].name)).toBeVisible();
}

/** From now on, each event stream of the page is the node's first event with this change. */
export async function forgeStream(page: Page, change: (event: any) => void) {
  await page.route("/v1/dashboard/events", async (route) => {
    const stop = new AbortController();
    const headers = { authorization: route.request().headers().authorization };
    const answer = await fetch(route.request().url(), { headers, signal: stop.signal });
    let text = "";
    for await (const part of answer.body!.pipeThrough(new TextDecoderStream())) {
      text += part;
      if (text.includes("\n\n")) break;
    }
    stop.abort();
    const event = JSON.parse(text.split("\n")[1].slice("data: ".length));
    change(event);
    const body = `id: 0\ndata: ${JSON.stringify(event)}\n\n`;
    await route.fulfill({ contentType: "text/event-stream", body });
  });
}

export async function expectAccessible(page: Page) {
  for (const colorScheme of ["light", "dark"] as const) {
    await page.emulateMedia({ colorScheme });
    // The legacy mode needs no second page, and differs only for frames.
    const { violations } = await new AxeBuilder({ page }).setLegacyMode().analyze();
    const found = violations.flatMap(({ id, nodes }) =>
      nodes.slice(0, 3).map((node) => `${id}: ${node.html}: ${node.failureSummary}`),
    );
    expect.soft(found, `${page.url()}, ${colorScheme}`).toEqual([]);
  }
}

/** With KRAKE_SCREENSHOTS, saves the first screen there: wide and narrow, light and dark. */
export async function photograph(page: Page, name: string) {
  const [directory, size] = [process.env.KRAKE_SCREENSHOTS, page.viewportSize()!];
  if (!directory) return;
  // A page whose node has no majority may wait for long, and is pictured as it is then.
  const busy = page.locator("[aria-busy=true]").first();
  await busy.waitFor({ state: "detached", timeout: 2000 }).catch(() => {});
  for (const width of [390, 1440]) {
    await page.setViewportSize({ width, height: 900 });
    for (const colorScheme of ["dark", "light"] as const) {
      await page.emulateMedia({ colorScheme });
      await page.screenshot({ path: `${directory}/${name}-${width}-${colorScheme}.png` });
    }
  }
  await page.setViewportSize(size);
}
